package kafkamessage

import (
	"context"
	"errors"
	"fmt"

	"github.com/IBM/sarama"

	"github.com/watermill-idempotency/idempotency/internal/wait"
)

const (
	// fetchAttempts is enough to outlast a leader election, with Sarama's default of two seconds for
	// Consumer.Retry.Backoff.
	fetchAttempts = 8

	// recordOverhead is roughly how much memory a record takes apart from its content.
	recordOverhead = 256

	// fetchesPerMemory is how much smaller a fetch is than its cursor's memory at first. Compressed
	// records often take ten times their size.
	fetchesPerMemory = 16
)

// cursor reads one partition for [History].
//
// It fetches on demand, because Sarama's consumer suits neither a merge nor a read that has to end:
// it stalls all of a broker's partitions when one isn't being read, and hides the transaction markers
// that may be all that's left.
type cursor struct {
	client    sarama.Client
	topic     string
	partition int32

	// next is the first offset that hasn't been fetched yet, and end is the first that won't be.
	next, end int64

	// records holds what has been fetched but not taken: up to memory bytes, or else one record.
	records []*sarama.ConsumerMessage
	memory  int32

	// fetchSize shrinks while fetches bring more than fits, since the rest has to be fetched again.
	fetchSize int32

	// committed is the consumer group's position, or nil if it's unknown.
	committed *checkpoint
}

// newCursor returns a cursor for the records that a subscriber could read now.
func newCursor(client sarama.Client, topic string, partition int32, memory int32) (*cursor, error) {
	oldest, err := client.GetOffset(topic, partition, sarama.OffsetOldest)
	if err != nil {
		return nil, err
	}

	// GetOffset's newest offset may be behind an open transaction, which no fetch gets past.
	block, err := fetchRawRecords(client, topic, partition, oldest, 1)
	if err != nil {
		return nil, err
	}

	return &cursor{
		client:    client,
		topic:     topic,
		partition: partition,
		next:      oldest,
		end:       block.LastStableOffset,
		memory:    memory,
		fetchSize: min(client.Config().Consumer.Fetch.Default, memory/fetchesPerMemory),
	}, nil
}

// take removes the next record, which must have been fetched.
func (c *cursor) take() *sarama.ConsumerMessage {
	record := c.records[0]
	c.records[0], c.records = nil, c.records[1:]
	return record
}

// fill fetches until the cursor has a record or is at its end.
func (c *cursor) fill(ctx context.Context) error {
	for len(c.records) == 0 && c.next < c.end {
		block, err := interruptibly(ctx, func() (*sarama.FetchResponseBlock, error) { return c.fetchWithRetries(ctx) })
		if err != nil {
			return fmt.Errorf("fetch offset %d of partition %d: %w", c.next, c.partition, err)
		}

		// Sarama drops the batches that compaction has emptied, without saying where they end.
		if len(block.RecordsSet) == 0 {
			c.next++
		}
		c.keep(block)
	}
	return nil
}

// fetchWithRetries survives a new leader, or a connection that Kafka closed while the caller was busy.
func (c *cursor) fetchWithRetries(ctx context.Context) (*sarama.FetchResponseBlock, error) {
	for attempt := 1; ; attempt++ {
		block, err := c.fetch()
		if errors.Is(err, sarama.ErrOffsetOutOfRange) {
			return nil, errors.New("the record was deleted during the read; raise the topic's retention")
		}
		if err == nil || attempt == fetchAttempts || !wait.Sleep(ctx, c.client.Config().Consumer.Retry.Backoff) {
			return block, err
		}

		// If these steps fail, so does the next attempt.
		if leader, err := c.client.Leader(c.topic, c.partition); err == nil {
			_ = leader.Close()
		}
		_ = c.client.RefreshMetadata(c.topic)
	}
}

// fetch returns the records from c.next on. The block has either a complete batch or none at all.
func (c *cursor) fetch() (*sarama.FetchResponseBlock, error) {
	for size := c.fetchSize; size < sarama.MaxResponseSize; size *= 2 {
		block, err := fetchRawRecords(c.client, c.topic, c.partition, c.next, size)
		switch {
		case err != nil:
			return nil, err
		case block.LastStableOffset <= c.next:
			return nil, fmt.Errorf("the partition now ends at offset %d", block.LastStableOffset)
		case block.Partial:
			// Kafka only promises a complete first batch, which may have been an empty one.
		case len(block.RecordsSet) == 0:
			return block, nil
		case block.RecordsSet[0].RecordBatch == nil:
			return nil, errors.New("the record has a format from before Kafka 0.11, which History can't read")
		case !block.RecordsSet[0].RecordBatch.PartialTrailingRecord:
			return block, nil
		}
	}
	return nil, sarama.ErrMessageTooLarge
}

// keep copies as many of a block's events as fit into the cursor's memory, and moves past them.
func (c *cursor) keep(block *sarama.FetchResponseBlock) {
	size := 0
	for batch, isHidden := range batchesOf(block) {
		for _, raw := range batch.Records {
			offset := batch.FirstOffset + raw.OffsetDelta
			if isHidden || offset < c.next || offset >= c.end {
				continue
			}

			record := sarama.ConsumerMessage{
				Topic:     c.topic,
				Partition: c.partition,
				Offset:    offset,
				Timestamp: batch.FirstTimestamp.Add(raw.TimestampDelta),
				Key:       raw.Key,
				Value:     raw.Value,
				Headers:   raw.Headers,
			}
			if batch.LogAppendTime {
				record.Timestamp = batch.MaxTimestamp
			}

			size += recordSize(&record) + recordOverhead
			if size > int(c.memory) && len(c.records) > 0 {
				c.next, c.fetchSize = offset, c.fetchSize/2+1
				return
			}
			c.records = append(c.records, cloneRecord(&record))
		}
		c.next = max(c.next, batch.LastOffset()+1)
	}
}
