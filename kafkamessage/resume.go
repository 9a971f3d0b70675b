package kafkamessage

import (
	"errors"
	"fmt"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
)

// This file decides where a new session resumes reading. First, the member loads the checkpoints
// that the group has committed. Each assignment then checks its checkpoint against the offset at
// which Sarama actually starts.

// preparePartitions starts watching a new session's topic and loads the checkpoints of its
// partitions into m.checkpoints.
func (m *member) preparePartitions(session sarama.ConsumerGroupSession) error {
	if len(session.Claims()[m.sub.topic]) == 0 {
		return nil
	}

	coordinator, err := m.client.Coordinator(m.sub.config.ConsumerGroup)
	if err != nil {
		return err
	}

	// Sarama fetches the same offsets, but doesn't expose their metadata.
	request := sarama.NewOffsetFetchRequest(m.client.Config().Version, m.sub.config.ConsumerGroup, session.Claims())
	response, err := coordinator.FetchOffset(request)
	if err != nil {
		return err
	}

	currentTopic := m.watchTopic(session.Context(), coordinator.Addr())
	return m.loadCheckpoints(session, response, currentTopic)
}

// loadCheckpoints fills m.checkpoints from the group's committed offsets.
func (m *member) loadCheckpoints(
	session sarama.ConsumerGroupSession,
	response *sarama.OffsetFetchResponse,
	currentTopic topicIdentity,
) error {
	m.checkpoints = make(map[int32]*checkpoint)
	for _, partition := range session.Claims()[m.sub.topic] {
		block := response.GetBlock(m.sub.topic, partition)
		if block == nil {
			return sarama.ErrIncompleteResponse
		}
		if !errors.Is(block.Err, sarama.ErrNoError) {
			return block.Err
		}

		saved := parseCheckpoint(block.Offset, block.Metadata)
		m.checkpoints[partition] = m.reconcileCheckpoint(session, partition, saved, currentTopic)
	}
	return nil
}

// reconcileCheckpoint returns the checkpoint to start from, given that the saved one may refer to a
// different topic with the same name. If the topic was recreated, it also rewinds the session to
// offset 0.
func (m *member) reconcileCheckpoint(
	session sarama.ConsumerGroupSession,
	partition int32,
	saved *checkpoint,
	currentTopic topicIdentity,
) *checkpoint {
	reconciled, isRewound := saved.reconcile(currentTopic)
	if isRewound {
		m.sub.logger.Info("kafkamessage: the group's committed offset belongs to a deleted topic with the same name; "+
			"reading the new topic from the beginning",
			watermill.LogFields{"partition": partition})
		m.sub.markOffset(session, partition, reconciled)
	}
	return reconciled
}

// ensureValidOffset makes sure that the checkpoint matches the offset at which Sarama starts
// reading. It runs before any delivery, so it can use the checkpoint without locking.
func (a *assignment) ensureValidOffset() error {
	saved := a.scheduler.checkpoint

	// Sarama falls back to OffsetOldest, which is negative, if the group's offset is missing or out
	// of range.
	initial := a.partition.InitialOffset()
	if initial < 0 {
		return a.resetToOldest(saved)
	}

	if initial != saved.offset {
		return fmt.Errorf("another consumer has committed offset %d; rejoining the consumer group", saved.offset)
	}
	return nil
}

// resetToOldest moves the checkpoint to the partition's oldest record and commits it right away.
// Otherwise, an offset beyond the end of the partition would become valid as the partition grows,
// and a restart would skip the events before it.
func (a *assignment) resetToOldest(saved *checkpoint) error {
	oldest, err := a.client.GetOffset(a.partition.Topic(), a.partition.Partition(), sarama.OffsetOldest)
	if err != nil {
		return fmt.Errorf("look up the partition's oldest offset: %w", err)
	}

	fields := watermill.LogFields{"offset": oldest}
	switch {
	case saved.offset < 0:
		a.logger.Info("kafkamessage: the consumer group has no valid committed offset; "+
			"starting from the oldest event", fields)

	case saved.offset < oldest:
		fields["events"] = saved.unfinishedBefore(oldest)
		err := fmt.Errorf("the partition no longer has offset %d", saved.offset)
		a.logger.Error("kafkamessage: Kafka deleted events before they were processed; "+
			"republish them and increase the topic's retention", err, fields)

	default:
		fields["committed"] = saved.offset
		err := fmt.Errorf("the partition hasn't reached offset %d", saved.offset)
		a.logger.Error("kafkamessage: the group's committed offset is past the end of the partition; "+
			"starting from the oldest event", err, fields)
		*saved = checkpoint{topic: saved.topic} // start over, since advance can't move backward
	}

	saved.advance(oldest)
	a.markCheckpoint()
	a.session.Commit()
	return nil
}
