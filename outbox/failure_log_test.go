package outbox_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/outbox"
)

var (
	errNoTopic     = errors.New("the topic does not exist")
	errOpenBreaker = errors.New("circuit breaker is open")
)

// causeFirst matches a log line whose main error is errNoTopic.
const causeFirst = ` error="message \S+ to topic \S+ the topic does not exist"`

func byUUID(_ string, msg *message.Message) string { return msg.UUID }

// savedErrors returns the saved failure's two errors as one text.
func (s *service) savedErrors(t *testing.T) (text string) {
	t.Helper()
	require.NoError(t, s.pool.QueryRow(t.Context(), "select position from idempotency_change where action = 'outbox-failure'").Scan(&text))
	return text
}

// Like Kafka's publisher, this one takes a long time to report the cause, and then hides it.
func TestSymptomsDoNotHideTheCause(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		symptom error
		option  outbox.Option
		want    string
	}{
		"breaker":        {errOpenBreaker, outbox.WithKey(nil), causeFirst},
		"keyed":          {errOpenBreaker, outbox.WithKey(byUUID), causeFirst},
		"delayed":        {errOpenBreaker, outbox.WithDelays(), causeFirst},
		"timeout":        {context.DeadlineExceeded, outbox.WithKey(nil), causeFirst},
		"unknown phrase": {errors.New("not connected"), outbox.WithKey(nil), errNoTopic.Error()},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			pgtest.Simulate(t, func(t *testing.T) {
				s, to := setup(t), newBroker()
				var calls atomic.Int32
				reportCause := make(chan struct{})
				to.refuse = func(*message.Message) error {
					if calls.Add(1) > 1 {
						return test.symptom
					}
					<-reportCause
					return errNoTopic
				}
				job := s.startJob(t, to, test.option)
				require.NoError(t, s.handle(t, func(ctx context.Context) error {
					if name == "delayed" {
						return job.Publish("labels", reminder(ctx, time.Second))
					}
					return job.Publish("labels", label(ctx, ""))
				}))
				job.log.Await(t, "cannot publish", "hasn't returned")

				close(reportCause)
				pass(time.Second)
				require.Len(t, job.log.With("cannot publish"), 2, "the cause doesn't wait for the next line to be due")
				pass(3 * outbox.LogAfter)

				lines := job.log.With("cannot publish")
				require.Len(t, lines, 3)
				require.Regexp(t, causeFirst, lines[1])
				require.Regexp(t, test.want, lines[2])
				require.Contains(t, lines[2], test.symptom.Error())
				if test.want == causeFirst {
					require.Contains(t, s.savedErrors(t), errNoTopic.Error())
				}
			})
		})
	}
}

// Only the last message ever gets past the breaker, but the first one is reported.
func TestOrderingKeysShareTheirTopicsCause(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s, to := setup(t), newBroker()
		s.publish(t, "first", "second", "last")
		var once sync.Once
		to.refuse = func(msg *message.Message) error {
			err := errOpenBreaker
			if string(msg.Payload) == "last" {
				once.Do(func() { err = errNoTopic })
			}
			return fmt.Errorf("cannot produce %s: %w", msg.UUID, err)
		}

		job := s.startJob(t, to, outbox.WithKey(byUUID))

		require.Regexp(t, ` error="[^=]*does not exist"`, job.log.Await(t, "cannot publish"))
		require.Contains(t, s.savedErrors(t), errNoTopic.Error())
	})
}

func TestPasswordIsNeitherLoggedNorSaved(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s, to := setup(t), newBroker()
		s.publish(t, "")
		to.refuse = func(*message.Message) error { return errors.New("amqp://shop:secret@broker refused") }

		job := s.startJob(t, to)

		require.Contains(t, job.log.Await(t, "cannot publish"), "amqp://shop:xxxxx@broker refused")
		require.Contains(t, s.savedErrors(t), "amqp://shop:xxxxx@broker refused")
		require.Empty(t, job.log.With("secret"))
	})
}

func TestForwardLogsThePrefixOnce(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s, to, log := setup(t), newBroker(), &logtest.Log{}
		s.publish(t, "")
		var calls atomic.Int32
		to.refuse = func(*message.Message) error { return fmt.Errorf("idempotency: error %d", calls.Add(1)) }
		ctx, cancel := context.WithTimeout(t.Context(), 2*outbox.LogAfter)
		defer cancel()

		forwardUntil(ctx, t, s.newPublisher(t, to, outbox.WithLogger(log.Logger())))

		require.Equal(t, 1, strings.Count(log.Await(t, "earlier_error"), "idempotency: "))
	})
}
