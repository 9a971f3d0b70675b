package kafkamessage

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"
)

// fake is a partition without Kafka, for what takes hours there, or depends on chance or on the speed of the machine.
type fake struct {
	sarama.ConsumerGroupSession
	sarama.ConsumerGroupClaim
	ctx      context.Context // of the session
	incoming chan *sarama.ConsumerMessage
	marked   int64
	metadata string

	member   *member
	logger   *watermill.CaptureLoggerAdapter
	messages chan *message.Message
	returned chan error
}

// consume runs a session until end is called, after which the events stop.
func consume(t *testing.T, n int, unmarshaler kafka.Unmarshaler) (f *fake, end func()) {
	t.Helper()
	return resume(t, n, unmarshaler, &checkpoint{})
}

func resume(t *testing.T, n int, unmarshaler kafka.Unmarshaler, saved *checkpoint) (f *fake, end func()) {
	t.Helper()
	return subscribe(t, newSubscriber(t, n, unmarshaler), saved)
}

func newSubscriber(t *testing.T, n int, unmarshaler kafka.Unmarshaler) *Subscriber {
	t.Helper()
	config := kafka.SubscriberConfig{Brokers: []string{"none"}, Unmarshaler: unmarshaler, ConsumerGroup: "shipping"}
	subscriber, err := Parallel(config, n, watermill.NewCaptureLogger())
	require.NoError(t, err)
	return subscriber
}

// subscribe adds a topic with one partition to the subscriber.
func subscribe(t *testing.T, subscriber *Subscriber, saved *checkpoint) (f *fake, end func()) {
	t.Helper()
	ctx, cancel := context.WithCancel(subscriber.closing)
	f = &fake{
		ctx: ctx, incoming: make(chan *sarama.ConsumerMessage, 20_000), logger: subscriber.logger.(*watermill.CaptureLoggerAdapter),
		messages: make(chan *message.Message), returned: make(chan error, 1), marked: saved.offset, metadata: saved.metadata(),
	}
	sub := &subscription{Subscriber: subscriber, ctx: subscriber.closing, logger: f.logger, messages: f.messages, reservedLock: make(chan struct{}, 1)}
	sub.decoder.unmarshaler = subscriber.config.Unmarshaler
	f.member = &member{sub: sub, checkpoints: map[int32]*checkpoint{0: saved}}
	t.Cleanup(func() {
		subscriber.cancel()
		sub.goroutines.Wait()
	})
	sub.goroutines.Go(func() { subscriber.slots.holdReservation(sub.ctx) })
	sub.goroutines.Go(func() { f.returned <- f.member.ConsumeClaim(f, f) })
	return f, func() {
		cancel()
		close(f.incoming)
	}
}

func (f *fake) Context() context.Context                 { return f.ctx }
func (f *fake) Messages() <-chan *sarama.ConsumerMessage { return f.incoming }
func (*fake) Topic() string                              { return "orders" }
func (*fake) Partition() int32                           { return 0 }
func (f *fake) InitialOffset() int64                     { return f.marked }
func (*fake) HighWaterMarkOffset() int64                 { return 0 }

func (f *fake) MarkOffset(_ string, _ int32, offset int64, metadata string) {
	if offset > f.marked {
		f.marked, f.metadata = offset, metadata
	}
}

func (f *fake) ResetOffset(_ string, _ int32, offset int64, metadata string) {
	if offset <= f.marked {
		f.marked, f.metadata = offset, metadata
	}
}

func (f *fake) publish(offset int64, key string) {
	f.incoming <- &sarama.ConsumerMessage{Offset: offset, Key: []byte(key), Value: make([]byte, 1000)}
}

func offsetOf(msg *message.Message) int64 {
	offset, _ := kafka.MessagePartitionOffsetFromCtx(msg.Context())
	return offset
}

// Handlers take random times and sometimes fail, offsets have gaps, and the session ends at any time.
func TestRandomHandlers(t *testing.T) {
	t.Parallel()
	for seed := range uint64(50) {
		synctest.Test(t, func(t *testing.T) {
			random := rand.New(rand.NewPCG(seed, 0))
			n, keys := 1+random.IntN(10), 1+random.IntN(20)
			f, end := consume(t, n, kafka.DefaultMarshaler{})
			var offsets []int64
			for offset := int64(0); len(offsets) < 300; offset += 1 + int64(random.IntN(3)/2*random.IntN(1000)) {
				offsets = append(offsets, offset)
				f.publish(offset, fmt.Sprint(random.IntN(keys)))
			}
			time.AfterFunc(time.Duration(seed*seed)*time.Millisecond, end)

			var mu sync.Mutex
			inProgress, last, finished := make(map[string]bool), make(map[string]int64), make(map[int64]bool)
			var handlers sync.WaitGroup
			handle := func(msg *message.Message) {
				key, _ := kafka.MessageKeyFromCtx(msg.Context())
				offset := offsetOf(msg)
				mu.Lock()
				require.False(t, inProgress[string(key)], "key %s has two at once", key)
				require.LessOrEqual(t, last[string(key)], offset, "key %s", key)
				inProgress[string(key)], last[string(key)] = true, offset
				require.LessOrEqual(t, len(inProgress), n)
				duration, fails := time.Duration(random.IntN(10))*time.Millisecond, random.IntN(10) == 0
				mu.Unlock()
				<-time.After(duration)
				mu.Lock()
				defer mu.Unlock()
				delete(inProgress, string(key))
				if fails {
					msg.Nack()
					return
				}
				finished[offset] = true
				msg.Ack()
			}
			for err := error(nil); ; {
				select {
				case msg := <-f.messages:
					handlers.Go(func() { handle(msg) })
					continue
				case err = <-f.returned:
				}
				require.NoError(t, err)
				break
			}
			handlers.Wait()

			saved := parseCheckpoint(f.marked, f.metadata)
			for _, offset := range offsets {
				if offset < saved.offset+maxSpan {
					require.Equal(t, finished[offset], offset < saved.offset || saved.isFinished(offset), "seed %d, offset %d", seed, offset)
				}
			}
			require.False(t, finished[saved.offset], "seed %d", seed)
		})
	}
}

// Otherwise, two consumers would begin it.
func TestNoEventStartsAfterTheSession(t *testing.T) {
	t.Parallel()
	for range 100 { // select chooses at random
		synctest.Test(t, func(t *testing.T) {
			f, end := consume(t, 4, kafka.DefaultMarshaler{})
			f.publish(0, "a")
			end()
			select {
			case <-f.messages:
				require.Fail(t, "an event has started")
			case err := <-f.returned:
				require.NoError(t, err)
			}
		})
	}
}

func TestEventsThatWaitForASlotEndWithTheSession(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f, end := consume(t, 32, kafka.DefaultMarshaler{})
		for offset := range int64(100) {
			f.publish(offset, fmt.Sprint(offset))
		}
		for range 32 {
			<-f.messages
		}

		time.AfterFunc(time.Millisecond, end)

		select {
		case <-f.messages:
			t.Error("a handler got an event of a lost partition")
		case err := <-f.returned:
			require.NoError(t, err)
		}
	})
}

// Others are redelivered after a restart, so their claims must not have expired.
func TestOthersWaitAfterAnHourBehindAnEvent(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f, end := consume(t, 4, kafka.DefaultMarshaler{})
		f.publish(0, "a")
		go func() {
			// No event may arrive at the same instant as the partition's tick, because either could come first.
			<-time.After(time.Millisecond)
			for offset := range int64(100) {
				<-time.After(5 * time.Minute)
				f.publish(1+offset, fmt.Sprint(offset))
			}
			end()
		}()
		others := 0
		for len(f.returned) == 0 {
			select {
			case msg := <-f.messages:
				if offsetOf(msg) > 0 {
					others++
					msg.Ack()
				}
			case <-time.After(time.Second):
			}
		}
		require.Equal(t, 11, others)
		require.Zero(t, f.marked)
		lines := f.logger.Captured()[watermill.ErrorLogLevel]
		i := slices.IndexFunc(lines, func(line watermill.CapturedMessage) bool { return line.Fields["since"] == "1h5m0s" })
		require.NotEqual(t, -1, i, "%v", lines)
		require.Equal(t, partitionBlockedLog, lines[i].Msg)
		require.Equal(t, watermill.LogFields{"partition": int32(0), "offset": int64(0), "since": "1h5m0s"}, lines[i].Fields)
	})
}

// During a database outage, the middleware holds the events of all keys.
func TestLogSaysThatOtherKeysAreProcessedOnlyIfTheyAre(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f, end := consume(t, 4, kafka.DefaultMarshaler{})
		f.publish(0, "a")
		<-f.messages
		f.publish(1, "b")
		other := <-f.messages

		<-time.After(90 * time.Second)
		other.Ack()
		<-time.After(2 * time.Minute)
		end()
		<-time.After(2 * gracePeriod)

		var texts []string
		for _, line := range f.logger.Captured()[watermill.ErrorLogLevel] {
			require.Error(t, line.Err)
			texts = append(texts, line.Msg)
		}
		require.Equal(t, []string{noProgressLog, keyBlockedLog, noProgressLog}, texts)
	})
}

// Events behind a failing one with their key are kept in memory, and the others go on.
func TestMemoryIsBounded(t *testing.T) {
	t.Parallel()
	for keys, others := range map[int]int{2: maxWaitingBytes / 1000, 20: maxReadAhead * 19 / 20} {
		synctest.Test(t, func(t *testing.T) {
			f, end := consume(t, 4, kafka.DefaultMarshaler{})
			for offset := range cap(f.incoming) {
				f.publish(int64(offset), fmt.Sprint(offset%keys))
			}
			handled := 0
			for timeout := time.After(time.Minute); timeout != nil; {
				select {
				case msg := <-f.messages:
					if offsetOf(msg) > 0 {
						handled++
						msg.Ack()
					}
				case <-timeout:
					timeout = nil
				}
			}
			require.InDelta(t, others, handled, float64(others)/50)
			end()
			require.NoError(t, <-f.returned)
		})
	}
}

func TestUnreadableEventsBecomeDeadLetters(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f, end := consume(t, 4, broken{})
		f.incoming <- &sarama.ConsumerMessage{
			Topic: "orders", Key: []byte("a"), Value: []byte("value"), Headers: []*sarama.RecordHeader{{Key: []byte("event_id"), Value: []byte("7")}},
		}
		began := time.Now()

		msg := <-f.messages

		require.Equal(t, decodeRetryTimeout, time.Since(began), "a schema registry may be away")
		require.Empty(t, msg.UUID)
		require.Equal(t, "value", string(msg.Payload))
		require.Equal(t, message.Metadata{
			"kafka_unreadable": "no schema", "idempotency_unreadable": "no schema", "kafka_unreadable.event_id": "7",
			"kafka_key": "a", "kafka_topic": "orders", "kafka_partition": "0", "kafka_offset": "0",
		}, msg.Metadata)
		msg.Ack()
		synctest.Wait()
		require.Equal(t, int64(1), f.marked)
		end()
	})
}

type broken struct{}

func (broken) Unmarshal(*sarama.ConsumerMessage) (*message.Message, error) {
	return nil, errors.New("no schema")
}

// Sarama closes a partition that it cannot read, perhaps because the topic is a new one with the same name.
func TestNothingIsMarkedAfterThePartitionIsLost(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f, _ := consume(t, 4, kafka.DefaultMarshaler{})
		f.publish(0, "a")
		msg := <-f.messages

		close(f.incoming)
		err := <-f.returned
		msg.Ack()
		synctest.Wait()

		require.ErrorContains(t, err, "can't read the partition past offset 0")
		require.Zero(t, f.marked)
	})
}

func TestFewLargeEventsAreReadAhead(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const n, events = 4, 20
		f, end := consume(t, n, nil)
		defer end()
		value := make([]byte, maxInProgressBytes)

		for offset := range int64(events) {
			f.incoming <- &sarama.ConsumerMessage{Offset: offset, Key: fmt.Append(nil, offset), Value: value}
		}
		synctest.Wait()

		require.Len(t, f.incoming, events-n-1)
	})
}

func TestAnEventIsRevokedAfterTheRebalanceTimeout(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f, end := consume(t, 4, nil)
		f.publish(0, "a")
		ctx := (<-f.messages).Context()

		end()
		<-ctx.Done()

		require.ErrorAs(t, context.Cause(ctx), new(interface{ Revoked() bool }))
	})
}

// watermill-kafka does not wait, so each shutdown leads to duplicates.
func TestCloseCommitsWhatFinishesSoon(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f, end := consume(t, 2, nil)
		defer end()
		f.publish(0, "a")
		f.publish(1, "b")
		first, second := <-f.messages, <-f.messages

		require.NoError(t, f.member.sub.Close())
		<-time.After(gracePeriod - time.Millisecond)
		first.Ack()
		second.Ack()

		require.NoError(t, <-f.returned)
		require.Equal(t, int64(2), f.marked)
	})
}
