package kafkamessage

import (
	"errors"
	"fmt"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
)

// markProgress marks the checkpoint if an event has finished since the last call. Marking it
// unconditionally would make Sarama commit checkpoints that haven't changed.
func (a *assignment) markProgress() {
	hasProgress := a.scheduler.takeProgress()
	if hasProgress {
		a.markCheckpoint()
	}
}

// markCheckpoint marks the partition's current checkpoint for Sarama's next commit.
func (a *assignment) markCheckpoint() {
	a.scheduler.withCheckpoint(func(c *checkpoint) {
		a.sub.markOffset(a.session, a.partition.Partition(), c)
	})
}

// markOffset sets the offset and metadata that Sarama commits next for a partition.
func (s *subscription) markOffset(session sarama.ConsumerGroupSession, partition int32, c *checkpoint) {
	var metadata string
	if !s.metadataRefused.Load() {
		metadata = c.metadata()
	}

	// Both calls are needed: MarkOffset only accepts a higher offset, and ResetOffset only an equal
	// or lower one.
	session.MarkOffset(s.topic, partition, c.offset, metadata)
	session.ResetOffset(s.topic, partition, c.offset, metadata)
}

// preparePartitions starts watching a new session's topic and loads the checkpoints of its
// partitions.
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

	current := m.watchTopic(session.Context(), coordinator.Addr())
	return m.loadCheckpoints(session, response, current)
}

// loadCheckpoints fills m.checkpoints from the group's committed offsets.
func (m *member) loadCheckpoints(
	session sarama.ConsumerGroupSession,
	response *sarama.OffsetFetchResponse,
	current topicIdentity,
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
		m.checkpoints[partition] = m.reconcileCheckpoint(session, partition, saved, current)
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
	current topicIdentity,
) *checkpoint {
	if current.isUnknown() || current == saved.topic {
		return saved
	}

	if current.clusterID != saved.topic.clusterID {
		// The commit names another cluster or none, as when another program made it or mirrored it.
		// Keep only the offset.
		return &checkpoint{topic: current, offset: saved.offset}
	}

	m.sub.logger.Info("kafkamessage: the group's offset is of a deleted topic; reading the new one from its beginning",
		watermill.LogFields{"partition": partition})
	rewound := &checkpoint{topic: current}
	m.sub.markOffset(session, partition, rewound)
	return rewound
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
		return fmt.Errorf("another consumer has committed offset %d; joining again", saved.offset)
	}
	return nil
}

// resetToOldest moves the checkpoint to the partition's oldest record and commits it right away.
// Otherwise, an offset beyond the end of the partition would become valid as the partition grows,
// and a restart would skip the events before it.
func (a *assignment) resetToOldest(saved *checkpoint) error {
	oldest, err := a.client.GetOffset(a.partition.Topic(), a.partition.Partition(), sarama.OffsetOldest)
	if err != nil {
		return fmt.Errorf("find the first event: %w", err)
	}

	fields := watermill.LogFields{"offset": oldest}
	switch {
	case saved.offset < 0:
		a.logger.Info("kafkamessage: the group has no valid offset; beginning with the oldest event", fields)

	case saved.offset < oldest:
		fields["events"] = saved.unfinishedBefore(oldest)
		a.logger.Error("kafkamessage: Kafka deleted events before they were processed; "+
			"publish them again and raise the topic's retention", nil, fields)

	default:
		fields["committed"] = saved.offset
		a.logger.Error("kafkamessage: the partition ends before the group's offset; beginning with the oldest event",
			nil, fields)
		*saved = checkpoint{topic: saved.topic} // start over, since advance can't move backward
	}

	saved.advance(oldest)
	a.markCheckpoint()
	a.session.Commit()
	return nil
}
