package parking_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/parking"
	"github.com/watermill-idempotency/idempotency/postgres"
)

// The two handlers share one subscriber, and get further messages while they catch up.
func TestRetriesShareTheCapacityOfTheSubscriber(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		const atOnce, backlog = 8, 40
		s := newShopOn(t, pgtest.Config(t, 2*atOnce), parking.WithBackoff(time.Second, time.Second))
		s.atOnce = atOnce
		var running atomic.Int64
		in := s.start(func(*message.Message) error {
			if !s.isFixed.Load() {
				return idempotency.Unavailable(errBroken)
			}
			defer running.Add(-1)
			if running.Add(1) > atOnce {
				t.Error("the handlers have more messages than the subscriber allows")
			}
			<-time.After(5 * time.Second)
			return nil
		})
		in.ship.send(ownKeys("order", backlog)...)
		in.bill.send(ownKeys("order", backlog)...)

		s.isFixed.Store(true)

		began := time.Now()
		in.ship.send(ownKeys("later", 4)...)
		s.awaitParked()
		// The handlers need 52.5 seconds at full capacity.
		require.Less(t, time.Since(began), 70*time.Second)
	})
}

func TestSubscriberThatAnnouncesNothingGetsAsManyRetriesAsItDelivers(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		const atOnce = 6
		s := newShopOn(t, pgtest.Config(t, 2*atOnce), parking.WithBackoff(time.Minute, time.Minute))
		var running atomic.Int64
		in := s.start(func(*message.Message) error {
			defer running.Add(-1)
			if running.Add(1) > atOnce {
				t.Error("the handler has more messages than the subscriber ever delivered")
			}
			if <-time.After(time.Second); !s.isFixed.Load() {
				return idempotency.Permanent(errBroken)
			}
			return nil
		})
		for ids := range slices.Chunk(ownKeys("order", 4*atOnce), atOnce) {
			var offered []*message.Message
			for _, id := range ids {
				offered = append(offered, in.ship.offer(id))
			}
			for _, msg := range offered {
				await.Receive(t, msg.Acked())
			}
		}

		s.isFixed.Store(true)
		s.exec("update %s.idempotency_parked set state = 'retrying', due_at = 0")

		began := time.Now()
		s.awaitParked()
		require.Less(t, time.Since(began), 6*time.Second)
	})
}

// The handler gets one message at a time, so a retry that waits in place would keep the healthy event from its own.
func TestRetryMakesOneAttempt(t *testing.T) {
	t.Parallel()
	slowly := func(err error) func(*shop, context.Context) error {
		return func(*shop, context.Context) error { <-time.After(2 * time.Second); return err }
	}
	for name, c := range map[string]struct {
		fail  func(s *shop, ctx context.Context) error
		state parking.State
		text  string
	}{
		"statement timeout": {slowly(&pgconn.PgError{Code: "57014", Message: "cancelled"}), parking.Retrying, "cancelled"},
		"lock timeout":      {slowly(&pgconn.PgError{Code: "55P03", Message: "locked"}), parking.Unavailable, "locked"},
		"setup":             {slowly(idempotency.ErrSetup), parking.Unavailable, "wrong setup"},
		"publisher":         {slowly(nil), parking.Retrying, "cannot be published: too large"},
		"call": {func(_ *shop, ctx context.Context) error {
			pay := idempotency.Call[string, string]{Name: "pay", Repeat: time.Hour, Do: func(context.Context, string, string) (string, error) {
				return "", errors.New("status 400")
			}}
			_, err := pay.Once(ctx, "P-1", "")
			return err
		}, parking.Retrying, "status 400"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			pgtest.Simulate(t, func(t *testing.T) {
				s := newShop(t, parking.WithBackoff(time.Minute, time.Minute))
				s.leaveDue("a1", "b1")
				var runs, publishes atomic.Int64
				publisher := publisherFunc(func(*message.Message) error { publishes.Add(1); return errors.New("too large") })
				healthy := make(chan []parking.Event, 1)

				s.run(func(router *message.Router) {
					router.AddHandler("ship", "to-ship", s.subscriber("ship", newFeed(t)), "labels", publisher, func(msg *message.Message) ([]*message.Message, error) {
						if msg.UUID == "a1" {
							runs.Add(1)
							return []*message.Message{message.NewMessage("label", nil)}, c.fail(s, msg.Context())
						}
						assertAtMostOnce(t, &runs, &publishes)
						events, err := s.table.List(msg.Context(), parking.Query{})
						healthy <- events
						return nil, err
					})
				})

				bad := await.Receive(t, healthy)[0]
				require.Equal(t, c.state, bad.State)
				require.Contains(t, bad.Error, c.text)
			})
		})
	}
}

func assertAtMostOnce(t *testing.T, counts ...*atomic.Int64) {
	t.Helper()
	for _, count := range counts {
		if n := count.Load(); n > 1 {
			t.Errorf("the retry tried %d times", n)
		}
	}
}

// leaveDue parks events with an instance that stops. They are due in their order.
func (s *shop) leaveDue(ids ...string) {
	s.Helper()
	in := s.start(func(*message.Message) error { return idempotency.Permanent(errBroken) })
	in.ship.send(ids...)
	in.stop()
	s.exec("update %s.idempotency_parked set state = 'retrying', due_at = id")
}

func TestRetryDoesNotWaitForACallThatIsUnderWay(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s := newShop(t)
		s.leaveDue("a1", "b1")
		pay := idempotency.Call[string, string]{Name: "pay", Do: func(context.Context, string, string) (string, error) { return "paid", nil }}
		// Another instance has died in this call.
		id := idempotency.CallID{Name: "pay", Key: "a1"}
		_, err := s.store.BeginCall(t.Context(), idempotency.CallIntent{CallID: id, Request: []byte(`""`), Holder: "other", Timeout: time.Hour})
		require.NoError(t, err)

		s.start(func(msg *message.Message) error {
			_, err := pay.Once(msg.Context(), msg.UUID, "")
			return err
		})

		s.awaitEffects("ship", "b1")
		require.Contains(t, s.awaitParked(parking.Unavailable)[0].Error, "may still be making it")

		_, err = s.store.AnswerCall(t.Context(), id, []byte(`"paid"`))
		require.NoError(t, err)

		s.awaitEffects("ship", "b1 a1")
	})
}

// slowLedger cannot save an answer until its shop is fixed.
type slowLedger struct {
	*postgres.Store
	shop *shop
}

func (l slowLedger) EndCall(ctx context.Context, c idempotency.CallIntent, answer []byte) ([]byte, error) {
	if !l.shop.isFixed.Load() {
		return nil, errors.New("too many connections")
	}
	return l.Store.EndCall(ctx, c, answer)
}

func TestRetryKeepsTheAnswerOfACallUntilItIsSaved(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s := newShop(t)
		s.leaveDue("a1")
		s.claims = slowLedger{s.store, s}
		pay := idempotency.Call[string, string]{Name: "pay", Do: func(context.Context, string, string) (string, error) { return "paid", nil }}
		s.start(func(msg *message.Message) error {
			_, err := pay.Once(msg.Context(), "P-1", "")
			return err
		})

		<-time.After(10 * time.Second)
		s.isFixed.Store(true)

		s.awaitEffects("ship", "a1")
	})
}

func TestNewEventWithAnUnclearErrorIsParkedWithoutAHold(t *testing.T) {
	t.Parallel()
	for name, statement := range map[string]string{
		"statement timeout": "set local statement_timeout = 1; select pg_sleep(10)",
		"lost connection":   "select pg_terminate_backend(pg_backend_pid())",
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			pgtest.Simulate(t, func(t *testing.T) {
				s := newShop(t, parking.WithBackoff(time.Hour, time.Hour))
				s.middleware = append(s.middleware, idempotency.WithRetries(3))
				var runs atomic.Int64
				in := s.start(func(msg *message.Message) error {
					runs.Add(1)
					tx, err := idempotency.TxFromContext[pgx.Tx](msg.Context())
					if err == nil {
						_, err = tx.Exec(msg.Context(), statement)
					}
					return err
				})

				in.ship.send("a1")

				s.awaitParked(parking.Retrying)
				require.LessOrEqual(t, runs.Load(), int64(2))
			})
		})
	}
}

// leaveWaiting parks events whose only retry is due in about an hour, with an instance that stops.
func leaveWaiting(t *testing.T, ids ...string) *shop {
	t.Helper()
	s := newShop(t, parking.WithBackoff(time.Hour, time.Hour), parking.WithRetries(1))
	in := s.start(func(msg *message.Message) error {
		return fmt.Errorf("no tariff for %s", strings.Trim(msg.UUID, "-0123456789"))
	})
	in.ship.send(ids...)
	in.stop()
	return s
}

func TestStartReleasesTheEventsOfAFixedBug(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s := leaveWaiting(t, slices.Concat(ownKeys("unfixed", 40), ownKeys("fixed", 40), []string{"fixed-0-1"})...)
		began := time.Now()

		s.start(func(msg *message.Message) error {
			if strings.HasPrefix(msg.UUID, "unfixed") {
				return errors.New("no tariff for unfixed")
			}
			return nil
		})

		s.awaitParked(slices.Repeat([]parking.State{parking.Retrying}, 40)...)
		require.Less(t, time.Since(began), 5*time.Second, "the events of another bug do not delay them")
	})
}

func TestStartUsesUpNoRetryAndSparesAServiceThatIsDown(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		const events = 20
		s := leaveWaiting(t, ownKeys("order", events)...)
		waiting := slices.Repeat([]parking.State{parking.Retrying}, events)
		before := s.awaitParked(waiting...)
		s.atOnce = 8

		for range 2 {
			var calls atomic.Int64
			in := s.start(func(*message.Message) error { calls.Add(1); return errors.New("connection refused") })

			<-time.After(5 * time.Second)
			require.LessOrEqual(t, calls.Load(), int64(5))
			<-time.After(time.Minute)
			require.EqualValues(t, events, calls.Load(), "a start tries each event once")
			in.stop()
		}

		for i, e := range s.awaitParked(waiting...) {
			require.Equal(t, before[i].DueAt, e.DueAt)
		}
	})
}

func TestStartLeavesEventsThatWaitForAPerson(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s := newShop(t)
		in := s.start(s.failing("a1", idempotency.Permanent(errBroken)))
		in.ship.send("a1")
		in.stop()

		s.start(succeed)
		<-time.After(time.Second)

		s.awaitParked(parking.Stuck)
	})
}
