package pgstoretest

import (
	"context"
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/fault"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/nettest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
)

// earlyCommit is a consumer whose network can fail.
type earlyCommit struct {
	suite
	network nettest.Network
	log     logtest.Log
	idem    *idempotency.Middleware
	runs    int
}

func newEarlyCommit(t *testing.T, open Open) *earlyCommit {
	t.Helper()
	e := &earlyCommit{}
	config := pgtest.Config(t, 2)
	pgtest.LoseCancelRequests(config)
	e.network.Upstream = config.ConnConfig.DialFunc
	config.ConnConfig.DialFunc = e.network.DialContext
	e.suite = setup(t, open, config)

	var err error
	e.idem, err = idempotency.New(e.Store.Store,
		idempotency.WithSubscriberID("shipping"), idempotency.WithRetries(0), idempotency.WithLogger(e.log.Logger()))
	require.NoError(t, err)
	return e
}

// deliver delivers event 1, whose handler succeeds on every run but the first.
func (e *earlyCommit) deliver(ctx context.Context, firstRun func(exec func(sql string) error) error) error {
	_, err := e.idem.Middleware(idempotency.Handler(func(ctx context.Context, tx any, _ *message.Message) ([]*message.Message, error) {
		if e.runs++; e.runs > 1 {
			return nil, nil
		}
		return nil, firstRun(func(sql string) error {
			if strings.Contains(sql, "commit") {
				return e.ExecOnDriver(ctx, tx, sql)
			}
			return e.Exec(ctx, tx, sql)
		})
	}))(message.NewMessageWithContext(ctx, "1", nil))
	return err
}

// thenOutage returns a run that executes a statement and then loses the database for a while.
func (e *earlyCommit) thenOutage(statement string, length time.Duration) func(exec func(string) error) error {
	return func(exec func(string) error) error {
		err := exec(statement)
		e.network.Down()
		time.AfterFunc(length, e.network.Up)
		return errors.Join(err, exec("select 1"))
	}
}

// failDeletions makes the deletion of a claim fail with the given condition.
func (e *earlyCommit) failDeletions(t *testing.T, condition string) {
	t.Helper()
	e.execute(t, `create function {schema}.fail() returns trigger language plpgsql as $$ begin raise `+condition+`; end $$;
		create trigger fail before delete on {schema}.idempotency_claim for each row execute function {schema}.fail()`)
	t.Cleanup(func() {
		_, err := e.beside.Exec(context.Background(), "drop function "+e.Schema+".fail cascade")
		require.NoError(t, err)
	})
}

// requireHalfDone checks that the event has failed without another run, and can be replayed.
func (e *earlyCommit) requireHalfDone(t *testing.T, err error) {
	t.Helper()
	require.ErrorIs(t, err, fault.ErrHalfDone)
	require.Equal(t, 1, e.runs)

	require.NoError(t, e.deliver(t.Context(), nil))
	require.Equal(t, 2, e.runs)
}

func commitAndFail(exec func(string) error) error {
	return errors.Join(exec("commit"), errors.New("the account is closed"))
}

func testEarlyCommitAndOutage(t *testing.T, open Open) {
	const doubtLine = "may have committed part of its work"

	for name, test := range map[string]func(t *testing.T, e *earlyCommit){
		"FailsTheEvent": func(t *testing.T, e *earlyCommit) {
			e.requireHalfDone(t, e.deliver(t.Context(), e.thenOutage("commit", time.Minute)))
		},
		"FailsTheEventDespiteASwallowedError": func(t *testing.T, e *earlyCommit) {
			e.requireHalfDone(t, e.deliver(t.Context(), func(exec func(string) error) error {
				_ = e.thenOutage("commit; begin", time.Minute)(exec)
				return nil
			}))
		},
		"IsLoggedAndFailsTheRedelivery": func(t *testing.T, e *earlyCommit) {
			require.NoError(t, e.deliver(t.Context(), e.thenOutage("commit", 20*time.Minute)))
			require.Len(t, e.log.With("level=ERROR", doubtLine, "event_id=1"), 1)

			e.requireHalfDone(t, e.deliver(t.Context(), nil))
		},
		"RetriesAHandlerThatCommittedNothing": func(t *testing.T, e *earlyCommit) {
			require.NoError(t, e.deliver(t.Context(), e.thenOutage("select 1 / 0; commit", time.Minute)))

			require.Equal(t, 2, e.runs)
			require.Empty(t, e.log.With(doubtLine))
		},
		"RetriesTheDeletion": func(t *testing.T, e *earlyCommit) {
			e.failDeletions(t, "lock_not_available")
			time.AfterFunc(20*time.Second, func() { e.execute(t, "drop trigger fail on {schema}.idempotency_claim") })

			e.requireHalfDone(t, e.deliver(t.Context(), commitAndFail))
		},
		"KeepsAnotherDeliverysClaim": func(t *testing.T, e *earlyCommit) {
			e.failDeletions(t, "lock_not_available")
			time.AfterFunc(20*time.Second, func() {
				e.execute(t, "drop trigger fail on {schema}.idempotency_claim; update {schema}.idempotency_claim set claimed_at = now()")
			})

			require.ErrorIs(t, e.deliver(t.Context(), commitAndFail), fault.ErrHalfDone)

			require.NoError(t, e.deliver(t.Context(), nil))
			require.Equal(t, 1, e.runs)
		},
		"FailsTheEventIfTheDeliveryEndsFirst": func(t *testing.T, e *earlyCommit) {
			e.failDeletions(t, "lock_not_available")
			ctx, cancel := context.WithCancel(t.Context())
			time.AfterFunc(20*time.Second, cancel)

			err := e.deliver(ctx, commitAndFail)

			require.ErrorIs(t, err, fault.ErrHalfDone)
			require.ErrorContains(t, err, "call Forget or run idempotency forget before replaying")
			require.Regexp(t, `the full command is: idempotency forget \S+ \S+\)`, err.Error())

			e.execute(t, "drop trigger fail on {schema}.idempotency_claim")
			e.requireHalfDone(t, e.deliver(t.Context(), nil))
		},
		"DoesNotWaitForATrigger": func(t *testing.T, e *earlyCommit) {
			e.failDeletions(t, "raise_exception")

			require.ErrorContains(t, e.deliver(t.Context(), commitAndFail), "call Forget or run idempotency forget before replaying")
			require.Empty(t, e.log.With("messages wait"))
		},
		"DoesNotWaitForAPrivilege": func(t *testing.T, e *earlyCommit) {
			e.failDeletions(t, "insufficient_privilege")

			require.ErrorContains(t, e.deliver(t.Context(), commitAndFail), "call Forget or run idempotency forget before replaying")
			require.Empty(t, e.log.With("messages wait"))
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			pgtest.Simulate(t, func(t *testing.T) { test(t, newEarlyCommit(t, open)) })
		})
	}
}

// The server reaches the handler's COMMIT only once the store has begun to look for the claim.
func testEarlyCommitOutlivesItsConnection(t *testing.T, open Open) {
	e := newEarlyCommit(t, open)
	lock := "pg_advisory_xact_lock(hashtext('" + e.Schema + "'))"
	blocker, err := e.beside.Begin(t.Context())
	require.NoError(t, err)
	defer func() { _ = blocker.Rollback(t.Context()) }()
	_, err = blocker.Exec(t.Context(), "select "+lock)
	require.NoError(t, err)

	// The server must not notice the broken connection, however long the test takes.
	const ignoreClient = "select set_config(name, '0', true) from pg_settings where name = 'client_connection_check_interval'"
	script := ignoreClient + "; select " + lock + "; commit"
	result := make(chan error, 1)
	go func() {
		result <- e.deliver(t.Context(), func(exec func(string) error) error { return exec(script) })
	}()
	await.True(t, func() bool { return e.sessions(t, "advisory", "%"+e.Schema+"%") > 0 })
	e.network.Cut()
	await.True(t, func() bool { return e.sessions(t, "transactionid", "%"+e.Schema+"%") > 0 })
	require.NoError(t, blocker.Rollback(t.Context()))

	e.requireHalfDone(t, await.Receive(t, result))
}
