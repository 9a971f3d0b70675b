package kafkamessage

import (
	"errors"
	"fmt"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
)

// loadCheckpoints asks Kafka for the commits of the session's partitions, because Sarama does not show their metadata.
func (m *member) loadCheckpoints(session sarama.ConsumerGroupSession) error {
	partitions := session.Claims()[m.topic]
	if len(partitions) == 0 {
		return nil
	}
	coordinator, err := m.client.Coordinator(m.config.ConsumerGroup)
	if err != nil {
		return err
	}
	response, err := coordinator.FetchOffset(sarama.NewOffsetFetchRequest(m.client.Config().Version, m.config.ConsumerGroup, session.Claims()))
	if err != nil {
		return err
	}
	now := m.watchOrigin(session.Context(), coordinator.Addr())
	m.checkpoints = make(map[int32]*checkpoint)
	for _, partition := range partitions {
		block := response.GetBlock(m.topic, partition)
		if block == nil {
			return sarama.ErrIncompleteResponse
		}
		if !errors.Is(block.Err, sarama.ErrNoError) {
			return block.Err
		}
		saved := parseCheckpoint(block.Offset, block.Metadata)
		switch {
		case now == origin{} || now == saved.origin:
		case now.cluster == saved.origin.cluster:
			m.logger.Info("kafkamessage: the group's offset is of a deleted topic; reading the new one from its beginning", watermill.LogFields{"partition": partition})
			saved = &checkpoint{origin: now}
			m.mark(session, partition, saved)
		default:
			// Another program has committed the offset, or has mirrored it from another cluster.
			saved = &checkpoint{origin: now, offset: saved.offset}
		}
		m.checkpoints[partition] = saved
	}
	return nil
}

// mark lets Sarama commit the checkpoint. MarkOffset takes only a higher offset, and ResetOffset only the others.
func (m *member) mark(session sarama.ConsumerGroupSession, partition int32, c *checkpoint) {
	var metadata string
	if !m.metadataRefused.Load() {
		metadata = c.metadata()
	}
	session.MarkOffset(m.topic, partition, c.offset, metadata)
	session.ResetOffset(m.topic, partition, c.offset, metadata)
}

// begin commits where the partition begins, if the group has no valid offset. Otherwise, an offset beyond the end would become valid
// as the partition grows, and a restart would skip the events before it.
func (a *assignment) begin() error {
	saved := a.events.checkpoint
	if offset := a.InitialOffset(); offset >= 0 {
		if offset != saved.offset {
			return fmt.Errorf("another consumer has committed offset %d; joining again", saved.offset)
		}
		return nil
	}
	first, err := a.client.GetOffset(a.Topic(), a.Partition(), sarama.OffsetOldest)
	if err != nil {
		return fmt.Errorf("find the first event: %w", err)
	}
	fields := watermill.LogFields{"offset": first}
	switch {
	case saved.offset < 0:
		a.logger.Info("kafkamessage: the group has no valid offset; beginning with the oldest event", fields)
	case saved.offset < first:
		fields["events"] = saved.unfinishedBefore(first)
		a.logger.Error("kafkamessage: Kafka deleted events before they were processed; publish them again and raise the topic's retention", nil, fields)
	default:
		fields["committed"] = saved.offset
		a.logger.Error("kafkamessage: the partition ends before the group's offset; beginning with the oldest event", nil, fields)
		*saved = checkpoint{origin: saved.origin}
	}
	saved.advance(first)
	a.save()
	a.session.Commit()
	return nil
}

// saveProgress marks the checkpoint if an event has finished. Sarama would also commit one that has not changed.
func (a *assignment) saveProgress() {
	if a.events.hasProgress.Swap(false) {
		a.save()
	}
}

// save marks the partition's checkpoint.
func (a *assignment) save() {
	a.events.mu.Lock()
	defer a.events.mu.Unlock()
	a.mark(a.session, a.Partition(), a.events.checkpoint)
}
