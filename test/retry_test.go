package idempotency_test

import (
	"context"
	"errors"
	"strconv"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
)

// wrappingStore changes the transactions of another store.
type wrappingStore struct {
	idempotency.Store
	wrap func(tx idempotency.Tx) idempotency.Tx
}

func (s wrappingStore) Unwrap() idempotency.Store { return s.Store }

func (s wrappingStore) Claim(ctx context.Context, c idempotency.Claim) (idempotency.Tx, *idempotency.Record, error) {
	tx, record, err := s.Store.Claim(ctx, c)
	if tx != nil {
		tx = s.wrap(tx)
	}
	return tx, record, err
}

// committedTx is a transaction that its handler has committed.
type committedTx struct{ idempotency.Tx }

func (tx committedTx) Unwrap() idempotency.Tx { return tx.Tx }

func (tx committedTx) Rollback(ctx context.Context) error {
	return errors.Join(tx.Commit(ctx, nil), idempotency.ErrTxEnded)
}

func TestHandlerCommitsAndThenFails(t *testing.T) {
	t.Parallel()
	for _, cause := range []error{errPaper, errDown} {
		inBubble(t, cause.Error(), func(t *testing.T) {
			b, r := setup(t), newRouter(t)
			store := wrappingStore{b.store, func(tx idempotency.Tx) idempotency.Tx { return committedTx{tx} }}
			idem, err := idempotency.New(store, idempotency.WithSubscriberPrefix(""), idempotency.WithLogger(b.logs.Brief()))
			require.NoError(t, err)
			dead, poison := poisonQueue(t)
			r.AddMiddleware(poison, middleware.Retry{MaxRetries: 2}.Middleware)
			r.addConsumer("shipping", "orders", func(*message.Message) ([]*message.Message, error) { return nil, cause })
			idem.Install(r.Router)
			r.start(t)

			r.publish(t, "orders", order("1"))
			wait(time.Minute)

			require.Len(t, dead.uuids(), 1)
			require.Contains(t, dead.messages[0].Metadata.Get(middleware.ReasonForPoisonedKey), cause.Error())
			require.Len(t, b.logs.All(), 1)
		})
	}
}

func TestOuterRetryKeepsItsAttemptsAndLogsOneError(t *testing.T) {
	t.Parallel()
	inBubble(t, "WithoutOwnRetries", func(t *testing.T) {
		b, r, attempts := setup(t, idempotency.WithRetries(0)), newRouter(t), 0
		dead, poison := poisonQueue(t)
		r.AddMiddleware(poison, middleware.Retry{MaxRetries: 9}.Middleware)
		r.addConsumer("shipping", "orders", func(*message.Message) ([]*message.Message, error) { attempts++; return nil, errPaper })
		b.Install(r.Router)
		r.start(t)

		r.publish(t, "orders", order("1"))
		wait(time.Minute)

		require.Len(t, dead.uuids(), 1)
		require.Equal(t, 10, attempts)
		require.Len(t, b.logs.With("error: "), 1)
		require.Len(t, b.logs.With("info: ", "other middleware was retrying it"), 9)
	})
}

func TestOuterRetryGetsAdviceOnlyIfTheAttemptsMultiply(t *testing.T) {
	t.Parallel()
	for retries, name := range []string{"WithoutOwnRetries", "WithOwnRetries"} {
		inBubble(t, name, func(t *testing.T) {
			b, r := setup(t, idempotency.WithRetries(retries)), newRouter(t)
			_, poison := poisonQueue(t)
			r.AddMiddleware(poison, middleware.Retry{MaxRetries: 1}.Middleware)
			r.addConsumer("shipping", "orders", func(*message.Message) ([]*message.Message, error) { return nil, errPaper })
			b.Install(r.Router)
			r.start(t)

			r.publish(t, "orders", order("1"))
			wait(time.Minute)

			require.Len(t, b.logs.With("other middleware was retrying it"), 1)
			require.Len(t, b.logs.With("use WithRetries(0) so that this library doesn't add its own retries"), retries)
		})
	}
}

func TestOutageBetweenUnclearErrors(t *testing.T) {
	t.Parallel()
	for _, outage := range []string{"ClaimsFail", "ClaimsHang", "StatementsFail"} {
		inBubble(t, outage, func(t *testing.T) {
			b, end, unclear := setup(t, subscriber, idempotency.WithRetries(0)), time.Now().Add(5*time.Minute), 0
			isDown := func(how string) bool { return how == outage && unclear == 1 && time.Now().Before(end) }
			b.store.claim = func(context.Context, idempotency.Claim) error {
				if isDown("ClaimsHang") {
					<-time.After(time.Until(end))
				}
				if isDown("ClaimsFail") {
					return errDown
				}
				return nil
			}

			_, err := b.Middleware.Middleware(writeThen(func(*message.Message) ([]*message.Message, error) {
				if isDown("StatementsFail") {
					return nil, errDown
				}
				if unclear++; unclear <= 2 {
					return nil, errSlow
				}
				return nil, nil
			}))(order("1"))

			require.NoError(t, err)
			require.Len(t, b.store.Effects(), 1)
		})
	}
}

// lostTx is a transaction whose connection is lost.
type lostTx struct {
	idempotency.Tx
	isWitnessAlive func() bool
}

func (lostTx) HasDeadlocked() bool                    { return false }
func (lostTx) IsLost() bool                           { return true }
func (tx lostTx) Witness(context.Context) func() bool { return tx.isWitnessAlive }

// Every other claim fails here, either in an outage or because the server still runs the last statement.
func TestLostConnectionsBetweenFailedClaims(t *testing.T) {
	t.Parallel()
	alive, dead := func() bool { return true }, func() bool { return false }
	for name, test := range map[string]struct {
		witness     func() bool
		cause, want error
	}{
		"OnlyOfTheEvent":        {alive, errDown, errDown},
		"OfAll":                 {dead, errDown, nil},
		"WithoutWitness":        {nil, errDown, nil},
		"TimeoutOfTheEvent":     {alive, errSlow, errSlow},
		"TimeoutOfAll":          {dead, errSlow, nil},
		"TimeoutWithoutWitness": {nil, errSlow, errSlow},
	} {
		inBubble(t, name, func(t *testing.T) {
			b, claims := setup(t), 0
			b.store.claim = func(context.Context, idempotency.Claim) error {
				if claims++; claims%2 == 0 {
					return errDown
				}
				return nil
			}
			store := wrappingStore{b.store, func(tx idempotency.Tx) idempotency.Tx { return lostTx{tx, test.witness} }}
			idem, err := idempotency.New(store, subscriber, idempotency.WithLogger(b.logs.Brief()))
			require.NoError(t, err)

			_, err = idem.Middleware(func(*message.Message) ([]*message.Message, error) { return nil, test.cause })(order("1"))

			require.ErrorIs(t, err, test.want)
		})
	}
}

// deadlockedTx is a transaction that MySQL has ended because of a deadlock.
type deadlockedTx struct{ lostTx }

func (deadlockedTx) HasDeadlocked() bool { return true }
func (deadlockedTx) IsLost() bool        { return false }

func TestTurnsOnMySQL(t *testing.T) {
	t.Parallel()
	for deadlocks, wantAtOnce := range map[int]int64{1: 3, 2: 1} {
		inBubble(t, strconv.Itoa(deadlocks), func(t *testing.T) {
			store := wrappingStore{setup(t).store, func(tx idempotency.Tx) idempotency.Tx { return deadlockedTx{lostTx{Tx: tx}} }}
			idem, err := idempotency.New(store, subscriber)
			require.NoError(t, err)
			_, err = idem.Middleware(func(*message.Message) ([]*message.Message, error) {
				if deadlocks--; deadlocks >= 0 {
					return nil, errDown
				}
				return nil, nil
			})(order("first"))
			require.NoError(t, err)
			var begun atomic.Int64
			handle := idem.Middleware(func(msg *message.Message) ([]*message.Message, error) {
				begun.Add(1)
				return taking(time.Second)(msg)
			})

			for i := range 3 {
				go func() { _, _ = handle(order(strconv.Itoa(i))) }()
			}
			wait(time.Millisecond)
			atOnce := begun.Load()
			wait(time.Minute)

			require.Equal(t, wantAtOnce, atOnce)
		})
	}
}
