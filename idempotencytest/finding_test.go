package idempotencytest_test

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/outbox"
	"github.com/watermill-idempotency/idempotency/parking"
	"github.com/watermill-idempotency/idempotency/postgres"
)

const tableCure = "store that state in a table as part of the handler's transaction (a crash loses in-memory state even if you use AfterCommit)"

func TestCountInMemoryIsCuredByATable(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		act  action
		seen string
	}{
		"returned message lost": {at(2, returnMessage), `published to topics [] instead of ["produced"]`},
		"stored message lost":   {at(2, storeMessage), `published to topics [] instead of ["closed"]`},
		"payload wrong":         {returnMessage, "the published messages don't match"},
		"row lost":              {at(2, insertRow), "- closed: n=2"},
		"effect lost":           {at(2, recordEffect), `were [] instead of ["email 2"]`},
		"effect wrong":          {recordEffect, "if the text you pass to Service.Effect includes a timestamp"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			finding := find(t, 2, counting(inAfterCommit, c.act))

			require.Contains(t, finding, c.seen)
			require.Contains(t, finding, tableCure)
			require.Empty(t, find(t, 2, counting(inTable, c.act)))
		})
	}
}

func TestLossAtTheCommitNamesBothCauses(t *testing.T) {
	t.Parallel()

	lost := find(t, 2, counting(inMemory, at(2, returnMessage)))
	doubled := find(t, 2, counting(inMemory, at(1, returnMessage)))

	require.Contains(t, lost, "if the service sends the missing output after the commit")
	require.Contains(t, lost, tableCure)
	require.Contains(t, doubled, tableCure)
	require.NotContains(t, doubled, "return the message")
}

func TestCountThatOutlivesARollbackIsCuredByATable(t *testing.T) {
	t.Parallel()

	require.Contains(t, find(t, 1, counting(inMemory, at(2, recordEffect))), tableCure)
	require.Empty(t, find(t, 1, counting(inTable, at(2, recordEffect))))
}

func TestEventThatNeedsALostCountAsksForATable(t *testing.T) {
	t.Parallel()
	for name, wrap := range subscribers {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			finding := find(t, 2, consuming(wrap, func(u *uploads, msg *message.Message) error {
				n, err := u.add(msg.Context(), inAfterCommit)
				if err == nil && msg.UUID == "2" && n == 1 {
					return idempotency.Permanent(errors.New("unknown product"))
				}
				return err
			}))

			require.Contains(t, finding, "unknown product")
			require.Contains(t, finding, tableCure)
		})
	}
}

func TestCountThatDecidesACallAsksForAMessage(t *testing.T) {
	t.Parallel()

	finding := find(t, 2, counting(inMemory, at(2, sendEmail)))

	require.Contains(t, finding, "did not ask for the answer again")
	require.Contains(t, finding, tableCure+"; if that state triggers an external call, publish a message")
}

func TestRaceOverACountAsksForATable(t *testing.T) {
	t.Parallel()

	finding := find(t, 1, counting(inAfterCommit, insertRow))

	require.Contains(t, finding, "two concurrent events")
	require.Contains(t, finding, tableCure)
}

func TestExpectedSQLErrorDoesNotHideACount(t *testing.T) {
	t.Parallel()
	afterError := func(ctx context.Context, u *uploads) (int64, error) {
		err := pgx.BeginFunc(ctx, u.store.DB(), func(tx pgx.Tx) error {
			_, err := tx.Exec(ctx, "select 1 / n from total")
			return err
		})
		if !strings.Contains(fmt.Sprint(err), "SQLSTATE 22012") {
			return 0, err
		}
		return inMemory(ctx, u)
	}

	require.Contains(t, find(t, 1, counting(afterError, insertRow)), tableCure)
}

func TestShutdownDoesNotHideACount(t *testing.T) {
	t.Parallel()

	finding := find(t, 1, consuming(subscribers["plain"], func(u *uploads, msg *message.Message) error {
		if msg.Context().Err() != nil {
			u.count.Add(1)
		}
		_, err := insertRow(msg.Context(), u, u.count.Load())
		return err
	}))

	require.Contains(t, finding, "a simulated shutdown canceled the handler's context")
	require.Contains(t, finding, tableCure)
}

func TestIgnoredRefusalIsNamed(t *testing.T) {
	t.Parallel()
	for name, wrap := range subscribers {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			finding := find(t, 1, consuming(wrap, func(u *uploads, _ *message.Message) error {
				_, _ = insertRow(t.Context(), u, 1)
				return nil
			}))

			require.Contains(t, finding, "write needs the message's context")
			require.Contains(t, finding, "finding_test.go:")
		})
	}
}

func TestFailedCallIsNamed(t *testing.T) {
	t.Parallel()
	const failure = "the bucket is full"
	for name, c := range map[string]struct {
		subscriber string
		repeat     time.Duration
		cause      string
	}{
		"parked":             {"parking", 0, failure},
		"parked with Repeat": {"parking", time.Hour, failure},
		"nacked":             {"plain", 0, failure},
		"still repeating":    {"plain", time.Hour, "if Call.Do fails"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			call := idempotency.Call[int, bool]{Name: "upload", Repeat: c.repeat, Do: func(context.Context, string, int) (bool, error) {
				return false, errors.New(failure)
			}}

			finding := find(t, 1, consuming(subscribers[c.subscriber], func(_ *uploads, msg *message.Message) error {
				_, err := call.Once(msg.Context(), msg.UUID, 0)
				return err
			}))

			require.Contains(t, finding, c.cause)
			require.NotContains(t, finding, "return this error")
		})
	}
}

func TestEventsMayShareACall(t *testing.T) {
	t.Parallel()

	finding := find(t, 3, consuming(subscribers["plain"], func(u *uploads, msg *message.Message) error {
		return u.email(msg.Context(), "shared", 0)
	}))

	require.Empty(t, finding)
}

func TestHandlerMayMakeManyCalls(t *testing.T) {
	t.Parallel()

	finding := find(t, 1, consuming(subscribers["plain"], func(u *uploads, msg *message.Message) error {
		for n := range int64(20) {
			if err := u.email(msg.Context(), strconv.FormatInt(n, 10), n); err != nil {
				return err
			}
		}
		return nil
	}))

	require.Empty(t, finding)
}

// uploads is one start of a service that counts uploads.
type uploads struct {
	*idempotencytest.Service
	store  *postgres.Store
	outbox *outbox.Publisher
	count  atomic.Int64
}

type (
	start   func(u *uploads) *message.Router
	counter func(ctx context.Context, u *uploads) (int64, error)
	// action is the work for upload number n.
	action  func(ctx context.Context, u *uploads, n int64) ([]*message.Message, error)
	wrapper func(sub message.Subscriber) message.Subscriber
)

// find returns the finding of Run for n events, or "".
func find(t *testing.T, n int, newRouter start) string {
	t.Helper()
	var events []*message.Message
	for i := range n {
		number := strconv.Itoa(i + 1)
		events = append(events, message.NewMessage(number, []byte(number)))
	}
	r := &recorder{TB: t}
	idempotencytest.Run(r, pgtest.URL(t), func(s *idempotencytest.Service) *message.Router {
		pool, err := pgxpool.New(t.Context(), s.DSN)
		require.NoError(t, err)
		s.Cleanup(pool.Close)
		_, err = pool.Exec(t.Context(), `
			create table if not exists upload (n bigint);
			create table if not exists closed (n bigint);
			create table if not exists total as select 0 as n`)
		require.NoError(t, err)
		store, err := postgres.Open(t.Context(), pool)
		require.NoError(t, err)
		db := stdlib.OpenDBFromPool(pool)
		s.Cleanup(func() { _ = db.Close() })
		publisher, err := outbox.OpenPublisher(t.Context(), db, s.Broker)
		require.NoError(t, err)
		return newRouter(&uploads{Service: s, store: store, outbox: publisher})
	}, events...)
	return r.finding
}

type recorder struct {
	testing.TB
	finding string
}

func (r *recorder) Error(args ...any) { r.finding += fmt.Sprint(args...) }

func counting(count counter, act action) start {
	return func(u *uploads) *message.Router {
		return u.Handle(u.store, func(msg *message.Message) ([]*message.Message, error) {
			n, err := u.add(msg.Context(), count)
			if err != nil {
				return nil, err
			}
			return act(msg.Context(), u, n)
		})
	}
}

var subscribers = map[string]wrapper{
	"plain":   func(sub message.Subscriber) message.Subscriber { return sub },
	"parking": func(sub message.Subscriber) message.Subscriber { return parking.Wrap(sub, parking.WithoutOrder()) },
}

func consuming(wrap wrapper, handle func(u *uploads, msg *message.Message) error) start {
	return func(u *uploads) *message.Router {
		idem, err := idempotency.New(u.store, idempotency.WithSubscriberPrefix(""), idempotency.WithLogger(watermill.NopLogger{}))
		require.NoError(u, err)
		router, err := message.NewRouter(message.RouterConfig{}, watermill.NopLogger{})
		require.NoError(u, err)
		idem.Install(router)
		router.AddConsumerHandler("upload", "uploads", wrap(u.Broker), func(msg *message.Message) error { return handle(u, msg) })
		return router
	}
}

func (u *uploads) add(ctx context.Context, count counter) (int64, error) {
	if _, err := u.store.DB().Exec(ctx, "insert into upload values (1)"); err != nil {
		return 0, err
	}
	return count(ctx, u)
}

func (u *uploads) email(ctx context.Context, key string, n int64) error {
	call := idempotency.Call[int64, bool]{Name: "email", Do: func(_ context.Context, _ string, n int64) (bool, error) {
		u.Effect("", fmt.Sprint("email ", n))
		return true, nil
	}}
	_, err := call.Once(ctx, key, n)
	return err
}

func inMemory(_ context.Context, u *uploads) (int64, error) { return u.count.Add(1), nil }

func inAfterCommit(ctx context.Context, u *uploads) (int64, error) {
	return u.count.Load() + 1, idempotency.AfterCommit(ctx, func(context.Context) error {
		u.count.Add(1)
		return nil
	})
}

func inTable(ctx context.Context, u *uploads) (n int64, err error) {
	err = u.store.DB().QueryRow(ctx, "update total set n = n + 1 returning n").Scan(&n)
	return n, err
}

// at acts only for one upload.
func at(number int64, act action) action {
	return func(ctx context.Context, u *uploads, n int64) ([]*message.Message, error) {
		if n != number {
			return nil, nil
		}
		return act(ctx, u, n)
	}
}

func returnMessage(_ context.Context, _ *uploads, n int64) ([]*message.Message, error) {
	return []*message.Message{message.NewMessage(watermill.NewUUID(), fmt.Append(nil, n))}, nil
}

func storeMessage(ctx context.Context, u *uploads, _ int64) ([]*message.Message, error) {
	return nil, u.outbox.Publish("closed", message.NewMessageWithContext(ctx, watermill.NewUUID(), nil))
}

func insertRow(ctx context.Context, u *uploads, n int64) ([]*message.Message, error) {
	_, err := u.store.DB().Exec(ctx, "insert into closed values ($1)", n)
	return nil, err
}

func sendEmail(ctx context.Context, u *uploads, n int64) ([]*message.Message, error) {
	return nil, u.email(ctx, idempotency.OutgoingID(ctx, "email"), n)
}

// recordEffect stands for a provider that accepts idempotency keys.
func recordEffect(ctx context.Context, u *uploads, n int64) ([]*message.Message, error) {
	u.Effect(idempotency.OutgoingID(ctx, "email"), fmt.Sprint("email ", n))
	return nil, nil
}
