package kafkamessage

import (
	"errors"
	"fmt"
	"log/slog"
	"net"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"
)

// failing is an Unmarshaler that fails if the function does.
type failing func(*sarama.ConsumerMessage) error

func (f failing) Unmarshal(event *sarama.ConsumerMessage) (*message.Message, error) {
	return message.NewMessage("id", event.Value), f(event)
}

var errRegistry = errors.New("registry: 503")

func TestTheWaitForAnUnreadableEventDependsOnTheCause(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		value string
		fail  func() error
		wait  time.Duration
	}{
		"Tombstone": {"", func() error { return errRegistry }, 0},
		"Panic":     {"v", func() error { panic("too short") }, 0},
		"Malformed": {"v", func() error { return fmt.Errorf("%w: too short", ErrMalformed) }, 0},
		"Unknown":   {"v", func() error { return errRegistry }, decodeRetryTimeout},
		"Network":   {"v", func() error { return &net.DNSError{} }, decodeOutageTimeout},
	} {
		for _, key := range []string{"", "WithKey"} {
			t.Run(name+key, func(t *testing.T) {
				t.Parallel()
				synctest.Test(t, func(t *testing.T) {
					f, end := consume(t, 4, failing(func(*sarama.ConsumerMessage) error { return test.fail() }))
					defer end()
					began := time.Now()

					f.incoming <- &sarama.ConsumerMessage{Key: []byte(key), Value: []byte(test.value)}

					require.Contains(t, (<-f.messages).Metadata, unreadableHeader)
					require.Equal(t, test.wait, time.Since(began))
				})
			})
		}
	}
}

// The outage begins before the first event, or after it.
func TestAnOutageOfTheUnmarshalerMakesNoDeadLetters(t *testing.T) {
	t.Parallel()
	for _, start := range []time.Duration{0, time.Second} {
		synctest.Test(t, func(t *testing.T) {
			began := time.Now()
			f, end := consume(t, 4, failing(func(event *sarama.ConsumerMessage) error {
				if since := time.Since(began); since >= start && since < 10*time.Minute {
					if start > 0 && event.Offset == 2 {
						panic("no schema")
					}
					return errRegistry
				}
				return nil
			}))
			defer end()
			for offset := range int64(3) {
				f.publish(offset, fmt.Sprint(offset))
				<-time.After(time.Second)
			}

			for range 3 {
				require.NotContains(t, (<-f.messages).Metadata, unreadableHeader)
			}
		})
	}
}

func TestAKeyFromTheUnmarshalerKeepsItsOrderAfterAnError(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		began := time.Now()
		f, end := consume(t, 4, failing(func(event *sarama.ConsumerMessage) error {
			if event.Offset == 0 && time.Since(began) < 5*time.Second {
				return errRegistry
			}
			event.Key = []byte("a")
			return nil
		}))
		defer end()
		f.publish(0, "")
		f.publish(1, "")

		for offset := range int64(2) {
			msg := <-f.messages
			require.Equal(t, offset, offsetOf(msg))
			msg.Ack()
		}
	})
}

func TestAnErrorThatQuotesTheRecordIsShortenedForTheLog(t *testing.T) {
	t.Parallel()
	var out strings.Builder
	logger := watermill.NewSlogLogger(slog.New(slog.NewJSONHandler(&out, nil)))
	record := &sarama.ConsumerMessage{Value: make([]byte, 1<<20)}

	giveUpDecoding(record, fmt.Errorf("can't read %s", record.Value), logger)

	require.Contains(t, out.String(), "can't read")
	require.Less(t, out.Len(), 16<<10)
}
