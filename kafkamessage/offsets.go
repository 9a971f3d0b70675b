package kafkamessage

import (
	"github.com/IBM/sarama"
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
