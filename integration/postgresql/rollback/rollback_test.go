package rollback

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net"
	"strconv"
	"sync/atomic"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/outbox"
	"github.com/watermill-idempotency/idempotency/postgres"
)

func TestSwallowedPassingFaultIsRetried(t *testing.T) {
	t.Parallel()
	faults := []string{raise("40P01"), raise("55P03"), raise("57014"), "select pg_terminate_backend(pg_backend_pid())"}

	eachClient(t, func(t *testing.T, s *service) {
		t.Helper()
		for _, fault := range faults {
			s.requireRetryAfter(t, func(ctx context.Context) error { return s.db.exec(ctx, fault) })
			s.requireRetryAfter(t, func(ctx context.Context) error {
				return s.db.inTx(ctx, func(exec func(string) error) error { return exec(fault) })
			})
		}
	})
}

func TestRecoveryFromAPassingFaultIsNotCalledIgnoring(t *testing.T) {
	t.Parallel()
	eachClient(t, func(t *testing.T, s *service) {
		t.Helper()
		for _, state := range []string{"40P01", "55P03"} {
			handler := func(ctx context.Context) {
				for _, text := range []string{raise(state), s.insert("1")} {
					_ = s.db.inTx(ctx, func(exec func(string) error) error { return exec(text) })
				}
			}

			err := s.deliverUntilNack(t, handler)

			require.ErrorContains(t, err, state)
			require.ErrorContains(t, err, "even if the handler recovers")
			require.NotContains(t, err.Error(), "ignored")
			require.Empty(t, s.takeRows(t))

			require.NoError(t, s.deliver(t, withoutOption, handler))
			require.Len(t, s.takeRows(t), 1)
		}
	})
}

// Only pgx lets the store see a deadline that the handler set itself.
func TestSwallowedExpiredDeadlineIsRetried(t *testing.T) {
	t.Parallel()
	s := open(t, "pgx")

	s.requireRetryAfter(t, func(ctx context.Context) error {
		ctx, cancel := context.WithTimeout(ctx, 0)
		defer cancel()
		return s.db.exec(ctx, s.insert("2"))
	})
}

// expiringContext can time out without closing its Done channel. That stands for the moment before
// database/sql's goroutine rolls back a transaction whose context has ended.
type expiringContext struct {
	context.Context

	isExpired atomic.Bool
}

func (c *expiringContext) Err() error {
	if c.isExpired.Load() {
		return context.DeadlineExceeded
	}
	return c.Context.Err()
}

func TestSwallowedTimeoutOfOwnTransactionIsRetried(t *testing.T) {
	t.Parallel()
	s := open(t, "stdlib")

	//nolint:contextcheck // expiringContext wraps ctx.
	s.requireRetryAfter(t, func(ctx context.Context) error {
		limited := &expiringContext{Context: context.WithoutCancel(ctx)}
		tx, err := s.db.sql.BeginTx(limited, nil)
		require.NoError(t, err)
		t.Cleanup(func() { _ = tx.Rollback() })
		require.NoError(t, dbtest.ErrorOf(tx.ExecContext(limited, s.insert("2"))))

		limited.isExpired.Store(true)
		return limited.Err()
	})
}

// This error shares its SQLSTATE with the server's own limits, but a retry would only get it again.
func TestValueTooLargeForAnIndexIsUndone(t *testing.T) {
	t.Parallel()
	eachClient(t, func(t *testing.T, s *service) {
		t.Helper()
		notes := s.schema + ".note"
		require.NoError(t, s.onPool.exec(t.Context(), "create table "+notes+" (text text primary key)"))

		var rejection error
		err := s.deliver(t, readCommitted, func(ctx context.Context) {
			rejection = s.db.exec(ctx, "insert into "+notes+" select string_agg(md5(i::text), '') from generate_series(1, 200) i")
			_ = s.db.exec(ctx, s.insert("1"))
		})

		require.NoError(t, err)
		require.Equal(t, "54000", sqlstate.Of(rejection))
		require.Len(t, s.takeRows(t), 1)
	})
}

// A trigger may enforce a quota with the code of one of the server's limits, but waiting won't lift it.
func TestOwnLimitIsNoOutage(t *testing.T) {
	t.Parallel()
	eachClient(t, func(t *testing.T, s *service) {
		t.Helper()
		for state, isUndone := range map[string]bool{"54000": true, "2200H": true, "53400": false} {
			runs := 0
			err := s.deliver(t, readCommitted, func(ctx context.Context) {
				runs++
				if runs == 1 {
					_ = s.db.exec(ctx, raise(state))
					_ = s.db.exec(ctx, s.insert("1"))
				}
			})

			require.Equal(t, 1, runs, state)
			require.Equal(t, isUndone, err == nil, "%s: %v", state, err)
			require.Equal(t, isUndone, len(s.takeRows(t)) == 1, state)
		}
	})
}

// limitedConn passes RAISE off as a table that has reached its maximum size, which no test can fill.
type limitedConn struct{ net.Conn }

func (c limitedConn) Read(data []byte) (int, error) {
	n, err := c.Conn.Read(data)

	// A hint makes up for the shorter name.
	copy(data, bytes.ReplaceAll(data[:n], []byte("Rexec_stmt_raise"), []byte("Rmdextend\x00Hlimit")))
	return n, err
}

func TestSwallowedServerLimitIsRetried(t *testing.T) {
	t.Parallel()
	s := open(t, "pgx")
	config := s.wire.Config(t, 3)
	dial := config.ConnConfig.DialFunc
	config.ConnConfig.DialFunc = func(ctx context.Context, network, address string) (net.Conn, error) {
		conn, err := dial(ctx, network, address)
		return limitedConn{conn}, err
	}
	s.pool = pgtest.Open(t, config)
	s.openPostgres(t)

	s.requireRetryAfter(t, func(ctx context.Context) error { return s.db.exec(ctx, raise("54000")) })
}

func TestSwallowedHandWrittenTimeoutIsRetried(t *testing.T) {
	t.Parallel()
	s := open(t, "pgx")

	s.requireRetryAfter(t, func(ctx context.Context) error {
		ctx, cancel := context.WithCancel(ctx)
		cancel()
		return s.db.exec(ctx, s.insert("2"))
	})
}

// requireRetryAfter replaces the second write of a handler's first run with fail.
func (s *service) requireRetryAfter(t *testing.T, fail func(ctx context.Context) error) {
	t.Helper()
	var fault error

	err := s.deliver(t, readCommitted, func(ctx context.Context) {
		_ = s.db.exec(ctx, s.insert("1"))
		if fault == nil {
			fault = fail(ctx)
			return
		}
		_ = s.db.exec(ctx, s.insert("2"))
	})

	require.NoError(t, err)
	require.Len(t, s.takeRows(t), 2, "after %v", fault)
}

func TestSwallowedPublishErrorFailsTheEvent(t *testing.T) {
	t.Parallel()
	s := open(t, "pgx")
	publisher, err := outbox.OpenPublisher(t.Context(), s.openDB(t, "stdlib"), gochannel.NewGoChannel(gochannel.Config{}, nil), outbox.WithSchema(s.schema))
	require.NoError(t, err)
	require.NoError(t, s.onPool.exec(t.Context(), "alter table "+s.schema+".idempotency_outbox add constraint is_closed check (false)"))

	err = s.deliver(t, readCommitted, func(ctx context.Context) {
		_ = s.db.exec(ctx, s.insert("1"))
		_ = publisher.Publish("items", message.NewMessageWithContext(ctx, "1", nil))
	})

	require.ErrorContains(t, err, "is_closed")
	require.Empty(t, s.takeRows(t))
}

func TestErrorSaysWhyAStatementWasNotUndone(t *testing.T) {
	t.Parallel()
	eachClient(t, func(t *testing.T, s *service) {
		t.Helper()
		for _, c := range []struct{ subscriberID, before, failing, want string }{
			{withoutOption, "select 1", s.insert("1"), "use WithStatementRollback"},
			{repeatableRead, "select 1", s.insert("1"), "only at Read Committed"},
			{repeatableRead, "select 1", raise("P0001"), "only at Read Committed"},
			{readCommitted, "select 1", "select from missing", "only if PostgreSQL rejected its data"},
			{readCommitted, "begin", s.insert("1"), "outside the handler's own transactions"},
		} {
			err := s.deliver(t, c.subscriberID, func(ctx context.Context) {
				for _, text := range []string{s.insert("1"), c.before, c.failing, s.insert("2")} {
					_ = s.db.exec(ctx, text)
				}
			})

			require.ErrorContains(t, err, c.want)
			require.Empty(t, s.takeRows(t))
		}
	})
}

func TestInvalidValueIsUndoneAtAnyLevel(t *testing.T) {
	t.Parallel()
	s := open(t, "pgx")

	err := s.deliver(t, repeatableRead, func(ctx context.Context) {
		_ = s.db.exec(ctx, s.insert("1, 'too long'"))
		_ = s.db.exec(ctx, s.insert("2"))
	})

	require.NoError(t, err)
	require.Len(t, s.takeRows(t), 1)
}

func TestHandlersOwnSavepointStillWorks(t *testing.T) {
	t.Parallel()
	eachClient(t, func(t *testing.T, s *service) {
		t.Helper()
		err := s.deliver(t, readCommitted, func(ctx context.Context) {
			for _, text := range []string{s.insert("1"), "savepoint a", s.insert("2"), s.insert("2"), "rollback to a", s.insert("3")} {
				_ = s.db.exec(ctx, text)
			}
		})

		require.NoError(t, err)
		require.Equal(t, []string{"(1,new,1,)", "(3,new,1,)"}, s.takeRows(t))
	})
}

// A row's xmax is the ID of the subtransaction that locked it, and xmin of the one that wrote it.
func TestSubtransactionsFitInTheCache(t *testing.T) {
	t.Parallel()
	s := open(t, "pgx")
	require.NoError(t, s.onPool.exec(t.Context(),
		"create function "+s.schema+".add(int) returns void language sql as '"+s.insert("$1")+"'"))

	for _, c := range []struct{ format, column string }{
		{s.insert("%d"), "xmin"},
		{"select from " + s.table + " where id = %d for update", "xmax"},
		{"select from " + s.schema + ".add(100 + %d)", "xmin"},
	} {
		err := s.deliver(t, readCommitted, func(ctx context.Context) {
			for id := range 100 {
				_ = s.db.exec(ctx, fmt.Sprintf(c.format, id))
			}
		})
		require.NoError(t, err)

		ids, err := s.onPool.query(t.Context(),
			"select count(distinct xid::text) from (select "+c.column+" as xid from "+s.table+" order by id desc limit 100) newest")
		require.NoError(t, err)
		require.Equal(t, 60+1, ids, "the later statements share the transaction's own ID: %s", c.format)
	}
}

func TestSelectIntoCountsTowardTheLimit(t *testing.T) {
	t.Parallel()
	s := open(t, "pgx")
	formats := []string{"SELECT 1 INTO %s.copy_%d", "with one as (select 1) select * into %s.copy_%d from one"}

	err := s.deliver(t, readCommitted, func(ctx context.Context) {
		for i := range 70 {
			_ = s.db.exec(ctx, fmt.Sprintf(formats[i%2], s.schema, i))
		}
	})
	require.NoError(t, err)

	ids, err := s.onPool.query(t.Context(),
		"select count(distinct xmin::text) from pg_class where relname like 'copy%' and relnamespace = '"+s.schema+"'::regnamespace")
	require.NoError(t, err)
	require.Equal(t, 60+1, ids)
}

func TestOnlyWritesCountTowardTheLimit(t *testing.T) {
	t.Parallel()
	s := open(t, "pgx")
	writeTwice := func(rows int) error {
		return s.deliver(t, readCommitted, func(ctx context.Context) {
			for id := range rows {
				_ = s.db.exec(ctx, "select count(*), 'into' from "+s.table+" -- for update")
				_ = s.db.exec(ctx, s.insert(strconv.Itoa(id)))
				_ = s.db.exec(ctx, s.insert(strconv.Itoa(id)))
			}
		})
	}

	require.ErrorContains(t, writeTwice(60), "only the first 60 writes")
	require.Empty(t, s.takeRows(t))

	require.NoError(t, writeTwice(59))
	require.Len(t, s.takeRows(t), 59)
}

func TestEventsOwnTransactionIsNotCovered(t *testing.T) {
	t.Parallel()
	s := open(t, "pgx")

	err := s.deliver(t, readCommitted, func(ctx context.Context) {
		tx, err := idempotency.TxFromContext[pgx.Tx](ctx)
		require.NoError(t, err)
		_, _ = tx.Exec(ctx, s.insert("null"))
	})

	require.ErrorContains(t, err, "covers only statements on store.DB()")
}

func TestHandlerIsRerunOnlyAfterAPossibleRace(t *testing.T) {
	t.Parallel()
	s := open(t, "pgx")

	for values, wantRuns := range map[string]int{"2, 'too long'": 1, "2, null": 1, "1": 2, "2, 'a', -1": 2, "2, 'a', 1, 9": 2} {
		runs := 0
		err := s.deliver(t, withoutOption, func(ctx context.Context) {
			runs++
			_ = s.db.exec(ctx, s.insert("1"))
			_ = s.db.exec(ctx, s.insert(values))
		})

		require.ErrorIs(t, err, idempotency.ErrPermanent, values)
		require.Equal(t, wantRuns, runs, values)
	}
}

func TestAdviceForATransactionAroundRepositoriesWorks(t *testing.T) {
	t.Parallel()
	s := open(t, "stdlib")
	aroundRepositories := func(ctx context.Context) {
		_ = s.db.inTx(ctx, func(func(string) error) error {
			return errors.Join(s.db.exec(ctx, s.insert("1")), s.db.exec(ctx, s.insert("null")))
		})
		_ = s.db.exec(ctx, s.insert("2"))
	}

	err := s.deliver(t, withoutOption, aroundRepositories)
	require.ErrorContains(t, err, "run statements on that transaction")
	require.ErrorContains(t, err, "WithStatementRollback")

	require.NoError(t, s.deliver(t, readCommitted, aroundRepositories))
	require.Len(t, s.takeRows(t), 2)
}

func TestUnknownSubscriberIDIsLogged(t *testing.T) {
	t.Parallel()
	eachClient(t, func(t *testing.T, s *service) {
		t.Helper()
		log := &logtest.Log{}
		idem, err := idempotency.New(s.store, idempotency.WithSubscriberPrefix(""), idempotency.WithLogger(log.Logger()))
		require.NoError(t, err)
		router := message.NewDefaultRouter(watermill.NopLogger{})
		idem.Install(router)
		router.AddConsumerHandler(repeatableRead, "items", gochannel.NewGoChannel(gochannel.Config{}, nil), func(*message.Message) error { return nil })

		stopped := make(chan error)
		go func() { stopped <- router.Run(t.Context()) }()
		<-router.Running()
		require.NoError(t, router.Close())
		require.NoError(t, <-stopped)

		lines := log.With("ERROR", "WithStatementRollback names a subscriber ID that no handler has")
		require.Len(t, lines, 1)
		require.Contains(t, lines[0], "subscriber="+readCommitted)
	})
}

func TestEmptySubscriberIDIsRefused(t *testing.T) {
	t.Parallel()
	_, err := postgres.New(t.Context(), pgtest.Pool(t, 1), postgres.WithStatementRollback(""))

	require.ErrorIs(t, err, idempotency.ErrSetup)
	require.ErrorContains(t, err, "WithStatementRollback: subscriber IDs must not be empty")
}

// The handler's first statement is rejected, which must not undo the claims of its batch.
func TestCrashTestPasses(t *testing.T) {
	t.Parallel()
	for _, name := range []string{"Alone", "Batch"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			var events []*message.Message
			for i := range 3 {
				events = append(events, message.NewMessage(strconv.Itoa(i), nil))
			}

			idempotencytest.Run(t, pgtest.URL(t), func(s *idempotencytest.Service) *message.Router {
				pool, err := pgxpool.New(t.Context(), s.DSN)
				require.NoError(s, err)
				s.Cleanup(pool.Close)
				require.NoError(s, dbtest.ErrorOf(pool.Exec(t.Context(), "create table if not exists label (name varchar(3))")))
				store, err := postgres.Open(t.Context(), pool, postgres.WithStatementRollback())
				require.NoError(s, err)

				handle := func(msg *message.Message) error {
					_, _ = store.DB().Exec(msg.Context(), "insert into label values ('too long')")
					return dbtest.ErrorOf(store.DB().Exec(msg.Context(), "insert into label values ($1)", msg.UUID))
				}
				if name == "Alone" {
					return s.Handle(store, handle)
				}
				return s.Handle(store, func(msgs []*message.Message) (err error) {
					for _, msg := range msgs {
						err = errors.Join(err, handle(msg))
					}
					return err
				})
			}, events...)
		})
	}
}
