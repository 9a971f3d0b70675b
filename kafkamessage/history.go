package kafkamessage

import (
	"cmp"
	"container/heap"
	"context"
	"errors"
	"fmt"
	"iter"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/contract"
)

// historyMemory is how many bytes of records a topic's cursors keep between them.
const historyMemory = 64 << 20

// History returns a function that lists a topic's events for replay.WithHistory. Pass the config of
// the handler's subscriber. You only need History with watermill-kafka's own subscriber, since a
// replay finds the history of [NewPubSub] and [Parallel] by itself.
//
// Each iteration reads from the topic's oldest record to where the topic ended when the iteration
// began, or to the start of a transaction that was still open. It keeps each partition's order, and
// merges the partitions by timestamp. It joins no consumer group and commits nothing. It holds about
// 64 MiB in memory, or one record per partition if that's more.
//
// The messages are those that Parallel would deliver. A record that can't be decoded is retried for
// a minute in the same way, unless the Unmarshaler returns [ErrMalformed].
//
// The iteration ends with an error if the topic doesn't exist, if Kafka or the Unmarshaler's schema
// registry is down, or if Kafka deletes records that it hasn't reached yet.
func History(config kafka.SubscriberConfig) func(ctx context.Context, topic string) iter.Seq2[*message.Message, error] {
	config = withDefaults(config, watermill.NopLogger{})
	config.OverwriteSaramaConfig.Metadata.AllowAutoTopicCreation = false

	// Otherwise, creating and closing a client could wait for Kafka.
	config.OverwriteSaramaConfig.Metadata.Full = false
	config.OverwriteSaramaConfig.Metadata.RefreshFrequency = 0

	return func(ctx context.Context, topic string) iter.Seq2[*message.Message, error] {
		return func(yield func(*message.Message, error) bool) {
			h := &history{config: config, topic: topic, decoder: decoder{unmarshaler: config.Unmarshaler}}
			if err := h.read(ctx, yield); err != nil {
				yield(nil, fmt.Errorf("kafkamessage: read the history of %q: %w", topic, err))
			}
		}
	}
}

// history is one pass over a topic.
type history struct {
	config  kafka.SubscriberConfig
	topic   string
	decoder decoder
	client  sarama.Client

	identity topicIdentity
}

// read yields the topic's messages. It returns nil at the end, or once yield has returned false.
func (h *history) read(ctx context.Context, yield func(*message.Message, error) bool) error {
	// Sarama writes defaults to the config, which other passes share.
	client, err := sarama.NewClient(h.config.Brokers, new(*h.config.OverwriteSaramaConfig))
	if err != nil {
		return err
	}
	h.client = client
	defer func() { _ = client.Close() }()

	cursors, err := interruptibly(ctx, func() (cursorHeap, error) { return h.open(ctx) })
	if err != nil {
		return err
	}

	for len(cursors) > 0 {
		c := cursors[0]
		msg, err := h.newMessage(ctx, c.take(), c.committed)
		if err != nil || !yield(msg, nil) {
			return err
		}

		if err := c.fill(ctx); err != nil {
			return err
		}
		if len(c.records) == 0 {
			heap.Pop(&cursors)
		} else {
			heap.Fix(&cursors, 0)
		}
	}

	// Fetches know a topic only by name, so they would have carried on in a new one.
	identity, err := interruptibly(ctx, func() (topicIdentity, error) { return h.lookUpIdentity(), nil })
	if identity != h.identity && !identity.isUnknown() && !h.identity.isUnknown() {
		return errors.New("the topic was deleted and recreated during the read")
	}
	return err
}

// open returns a cursor for each partition that has events.
func (h *history) open(ctx context.Context) (cursorHeap, error) {
	partitions, err := h.client.Partitions(h.topic)
	if err != nil {
		return nil, err
	}
	h.identity = h.lookUpIdentity()

	needsWholeTopic := ctx.Value(contract.WholeTopicKey{}) != nil
	var committed map[int32]*checkpoint
	if needsWholeTopic && h.config.ConsumerGroup != "" {
		if committed, err = h.loadCheckpoints(partitions); err != nil {
			return nil, fmt.Errorf("look up the offsets of consumer group %q: %w", h.config.ConsumerGroup, err)
		}
	}

	memory := int32(historyMemory / max(len(partitions), 1)) //nolint:gosec // at most historyMemory
	var cursors []*cursor
	for _, partition := range partitions {
		c, err := newCursor(h.client, h.topic, partition, memory)
		if err != nil {
			return nil, fmt.Errorf("look up the offsets of partition %d: %w", partition, err)
		}
		if needsWholeTopic && c.next > 0 {
			return nil, fmt.Errorf("partition %d starts at offset %d because Kafka has deleted its oldest records, "+
				"so a rebuild would miss their events; use --since, or pass an archive to replay.WithHistory",
				partition, c.next)
		}

		// Whether the group delivers anything before an offset that's past the end depends on when it
		// next starts.
		if saved := committed[partition]; saved != nil && saved.offset >= 0 && saved.offset <= c.end {
			c.committed = saved
		}
		cursors = append(cursors, c)
	}

	var filled cursorHeap
	for _, c := range cursors {
		if err := c.fill(ctx); err != nil {
			return nil, err
		}
		if len(c.records) > 0 {
			heap.Push(&filled, c)
		}
	}
	return filled, nil
}

// lookUpIdentity returns the topic's identity, which may be unknown.
func (h *history) lookUpIdentity() topicIdentity {
	leader, err := h.client.Leader(h.topic, 0)
	if err != nil {
		return topicIdentity{}
	}

	broker := sarama.NewBroker(leader.Addr())
	defer func() { _ = broker.Close() }()

	identity, _ := requestIdentity(broker, *h.client.Config(), h.topic)
	return identity
}

// loadCheckpoints returns the checkpoints from which the consumer group would resume.
func (h *history) loadCheckpoints(partitions []int32) (map[int32]*checkpoint, error) {
	// Closing the admin would only close the client.
	admin, err := sarama.NewClusterAdminFromClient(h.client)
	if err != nil {
		return nil, err
	}
	response, err := admin.ListConsumerGroupOffsets(h.config.ConsumerGroup, map[string][]int32{h.topic: partitions})
	if err != nil {
		return nil, err
	}

	checkpoints := make(map[int32]*checkpoint)
	for partition, block := range response.Blocks[h.topic] {
		if !errors.Is(block.Err, sarama.ErrNoError) {
			return nil, block.Err
		}
		checkpoints[partition], _ = parseCheckpoint(block.Offset, block.Metadata).reconcile(h.identity)
	}
	return checkpoints, nil
}

// newMessage takes a record through the same steps as a subscription does. committed may be nil.
func (h *history) newMessage(
	ctx context.Context,
	record *sarama.ConsumerMessage,
	committed *checkpoint,
) (*message.Message, error) {
	if committed != nil {
		isWaiting := record.Offset >= committed.offset && !committed.isFinished(record.Offset)
		ctx = context.WithValue(ctx, contract.WaitingKey{}, isWaiting)
	}

	for _, interceptor := range h.client.Config().Consumer.Interceptors {
		interceptor.OnConsume(record)
	}
	record = restoreDeadLetter(record)

	decoded, err := h.decoder.decode(record)
	switch {
	case err == nil:
	case h.decoder.isUnmarshalerDown(err):
		// A subscription would give up in the end, but here that would leave out a healthy event.
		return nil, fmt.Errorf("decode offset %d of partition %d: %w", record.Offset, record.Partition, err)
	case h.decoder.isMalformed(record, err):
		decoded = giveUpDecoding(record, err, watermill.NopLogger{})
	default:
		decoded = h.decoder.decodeWithRetries(ctx, record, watermill.NewSlogLogger(nil))
	}
	if ctx.Err() != nil {
		return nil, ctx.Err()
	}

	decoded.msg.SetContext(&recordContext{Context: ctx, record: record, recordKey: decoded.key}) //nolint:contextcheck // it wraps ctx
	return decoded.msg, nil
}

// interruptibly returns call's result, unless ctx is canceled first. Sarama's calls take no context,
// so an abandoned one runs until its timeout.
func interruptibly[T any](ctx context.Context, call func() (T, error)) (T, error) {
	var (
		result, zero T
		err          error
	)
	done := make(chan struct{})
	go func() {
		defer close(done)
		result, err = call()
	}()

	select {
	case <-done:
		return result, err
	case <-ctx.Done():
		return zero, ctx.Err()
	}
}

// cursorHeap is a [heap.Interface] that orders cursors by their next records.
type cursorHeap []*cursor

func (h *cursorHeap) Len() int      { return len(*h) }
func (h *cursorHeap) Swap(i, j int) { (*h)[i], (*h)[j] = (*h)[j], (*h)[i] }
func (h *cursorHeap) Push(c any)    { *h = append(*h, c.(*cursor)) } //nolint:forcetypeassert // only cursors are pushed

func (h *cursorHeap) Less(i, j int) bool {
	a, b := (*h)[i].records[0], (*h)[j].records[0]
	return cmp.Or(a.Timestamp.Compare(b.Timestamp), cmp.Compare(a.Partition, b.Partition)) < 0
}

func (h *cursorHeap) Pop() any {
	last := (*h)[len(*h)-1]
	*h = (*h)[:len(*h)-1]
	return last
}
