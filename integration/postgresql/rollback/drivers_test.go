package rollback

import (
	"cmp"
	"context"
	"database/sql"
	"errors"
	"math"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/stretchr/testify/require"
	"gorm.io/gorm"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
	"github.com/watermill-idempotency/idempotency/internal/fault"
)

func TestSendBatchMatchesAPool(t *testing.T) {
	t.Parallel()
	s := open(t, "pgx")

	s.requireSameAsPool(t, func(ctx context.Context, db client, items []item) error {
		batch := &pgx.Batch{}
		for _, item := range items {
			batch.Queue(s.insert("$1, $2"), item.ID, item.Name)
		}
		return db.pgx.SendBatch(ctx, batch).Close()
	})
}

func TestCopyFromMatchesAPool(t *testing.T) {
	t.Parallel()
	s := open(t, "pgx")

	s.requireSameAsPool(t, func(ctx context.Context, db client, items []item) error {
		source := pgx.CopyFromSlice(len(items), func(i int) ([]any, error) { return []any{items[i].ID, items[i].Name}, nil })
		return dbtest.ErrorOf(db.pgx.CopyFrom(ctx, pgx.Identifier{s.schema, "item"}, []string{"id", "name"}, source))
	})
}

// This differs from a pool, because the source may have run into a passing fault of its own.
func TestCopyFromThatPgxAbortsFailsTheAttempt(t *testing.T) {
	t.Parallel()
	s := open(t, "pgx")

	for _, next := range []func(int) ([]any, error){
		func(int) ([]any, error) { return nil, errors.New("broken source") },
		func(int) ([]any, error) { return []any{"not a number"}, nil },
	} {
		for _, subscriberID := range []string{withoutOption, readCommitted} {
			runs := 0
			err := s.deliver(t, subscriberID, func(ctx context.Context) {
				runs++
				_ = s.db.exec(ctx, s.insert("1"))
				_, _ = s.db.pgx.CopyFrom(ctx, pgx.Identifier{s.schema, "item"}, []string{"id"}, pgx.CopyFromSlice(1, next))
			})

			require.ErrorContains(t, err, "57014")
			require.Equal(t, 1, runs, "the failure was taken for a timeout")
			require.Empty(t, s.takeRows(t))
		}
	}
}

// The handler has no retries, so only waiting for the outage gets the rows in.
func TestOutageOfACopySourceIsWaitedOut(t *testing.T) {
	t.Parallel()
	s := open(t, "pgx")
	supplierDown := idempotency.Unavailable(errors.New("supplier: 503"))

	for name, c := range map[string]struct {
		subscriberID string
		outage       error
		isSwallowed  bool
	}{
		"returned":                  {withoutOption, supplierDown, false},
		"swallowed":                 {withoutOption, supplierDown, true},
		"swallowed with the option": {readCommitted, supplierDown, true},
		"another database":          {withoutOption, &pgconn.PgError{Code: "57P01"}, false},
	} {
		var errs []error
		err := s.failingConsumer(t, c.subscriberID, func(ctx context.Context) error {
			source := pgx.CopyFromSlice(2, func(i int) ([]any, error) {
				if i == 1 && len(errs) == 0 {
					return nil, c.outage
				}
				return []any{i}, nil
			})
			_, err := s.db.pgx.CopyFrom(ctx, pgx.Identifier{s.schema, "item"}, []string{"id"}, source)
			errs = append(errs, err)
			if c.isSwallowed {
				return nil
			}
			return err
		})()

		require.NoError(t, err, name)
		require.Len(t, s.takeRows(t), 2, name)
		require.ErrorIs(t, errs[0], c.outage, name)
		require.Equal(t, "57014", sqlstate.Of(errs[0]), name)
	}
}

// If the outage outlasts the hold, the event must not count as one whose data was rejected, since
// those are never retried.
func TestSwallowedOutageOfACopySourceIsNoRejection(t *testing.T) {
	t.Parallel()
	s := open(t, "pgx")
	source := pgx.CopyFromFunc(func() ([]any, error) { return nil, idempotency.Unavailable(errors.New("supplier: 503")) })

	tx, _, err := s.store.Claim(t.Context(), idempotency.Claim{SubscriberID: withoutOption, EventID: "1"})
	require.NoError(t, err)
	_, _ = tx.Raw().(pgx.Tx).CopyFrom(t.Context(), pgx.Identifier{s.schema, "item"}, []string{"id"}, source)
	err = tx.Commit(t.Context(), nil)

	require.ErrorIs(t, err, idempotency.ErrUnavailable)
	require.False(t, fault.IsHiddenRefusal(err))
}

// pgx closes its connection if such a value isn't in the batch's first statement, which must not be
// mistaken for an outage.
func TestValueThatPgxCannotEncodeInABatchFailsTheEvent(t *testing.T) {
	t.Parallel()
	s := open(t, "pgx")
	send := func(ctx context.Context, ids ...int64) error {
		batch := &pgx.Batch{}
		for _, id := range ids {
			batch.Queue(s.insert("$1"), id)
		}
		return s.db.pgx.SendBatch(ctx, batch).Close()
	}

	for name, handler := range map[string]func(ctx context.Context) error{
		"first statement": func(ctx context.Context) error { return send(ctx, math.MaxInt64, 1) },
		"later statement": func(ctx context.Context) error { return send(ctx, 1, math.MaxInt64, 2) },
		"swallowed": func(ctx context.Context) error {
			_ = send(ctx, 1, math.MaxInt64, 2)
			return nil
		},
	} {
		for _, subscriberID := range []string{withoutOption, readCommitted} {
			runs := 0
			deliver := s.failingConsumer(t, subscriberID, func(ctx context.Context) error {
				runs++
				return handler(ctx)
			}, idempotency.WithMaxHold(time.Second))

			require.ErrorContains(t, deliver(), "greater than maximum value", name)
			require.Equal(t, 1, runs, name)
			require.Empty(t, s.takeRows(t))
		}
	}
}

func TestPqCopyMatchesAPool(t *testing.T) {
	t.Parallel()
	s := open(t, "pq")

	for _, shouldFlush := range []bool{true, false} {
		s.requireSameAsPool(t, func(ctx context.Context, db client, items []item) error {
			return s.copyIn(ctx, db.sql, items, shouldFlush)
		})
	}
}

func TestPassingFaultInPqCopyIsRetried(t *testing.T) {
	t.Parallel()
	s := open(t, "pq")
	require.NoError(t, s.onPool.exec(t.Context(),
		"create function "+s.schema+".fail() returns trigger language plpgsql as $$ begin raise lock_not_available; end $$;"+
			"create trigger fail before insert on "+s.table+" for each row when (new.name = 'bad') execute function "+s.schema+".fail()"))

	for _, shouldFlush := range []bool{true, false} {
		s.requireRetryAfter(t, func(ctx context.Context) error { return s.copyIn(ctx, s.db.sql, []item{{2, "bad"}}, shouldFlush) })
	}
}

// copyIn runs lib/pq's COPY. Without a flush, the server's error comes from closing the statement.
func (s *service) copyIn(ctx context.Context, db *sql.DB, items []item, shouldFlush bool) error {
	tx, err := db.BeginTx(ctx, nil)
	if err != nil {
		return err
	}
	defer func() { _ = tx.Rollback() }()

	stmt, err := tx.PrepareContext(ctx, "COPY "+s.table+" (id, name) FROM STDIN")
	if err != nil {
		return err
	}
	for _, item := range items {
		err = cmp.Or(err, dbtest.ErrorOf(stmt.ExecContext(ctx, item.ID, item.Name)))
	}
	if shouldFlush {
		err = cmp.Or(err, dbtest.ErrorOf(stmt.ExecContext(ctx)))
	}

	if err := cmp.Or(err, stmt.Close()); err != nil { //nolint:sqlclosecheck // Closing finishes the COPY.
		return err
	}
	return tx.Commit()
}

func TestPreparedStatementsMatchAPool(t *testing.T) {
	t.Parallel()
	for _, name := range []string{"stdlib", "pq"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := open(t, name)

			s.requireSameAsPool(t, func(ctx context.Context, db client, items []item) error {
				stmt, err := db.sql.PrepareContext(ctx, s.insert("$1, $2")+" returning id")
				require.NoError(t, err)
				defer func() { _ = stmt.Close() }()

				return cmp.Or(
					dbtest.ErrorOf(stmt.ExecContext(ctx, items[0].ID, items[0].Name)),
					stmt.QueryRowContext(ctx, items[1].ID, items[1].Name).Scan(new(int)))
			})
		})
	}
}

func TestLockTimeoutInPgxPrepareIsRetried(t *testing.T) {
	t.Parallel()
	s := open(t, "pgx")
	locked := s.schema + ".locked"
	require.NoError(t, s.onPool.exec(t.Context(), "create table "+locked+" ()"))
	holder, err := s.pool.Begin(t.Context())
	require.NoError(t, err)
	defer func() { _ = holder.Rollback(t.Context()) }()
	require.NoError(t, dbtest.ErrorOf(holder.Exec(t.Context(), "lock "+locked)))

	s.requireRetryAfter(t, func(ctx context.Context) error {
		return pgx.BeginFunc(ctx, s.db.pgx, func(tx pgx.Tx) error {
			require.NoError(t, dbtest.ErrorOf(tx.Exec(ctx, "set local lock_timeout = 1")))
			return dbtest.ErrorOf(tx.Prepare(ctx, "read", "select from "+locked))
		})
	})
}

func TestGORMModelsMatchAPool(t *testing.T) {
	t.Parallel()
	for name, session := range map[string]*gorm.Session{
		"Default":                {},
		"PrepareStmt":            {PrepareStmt: true},
		"SkipDefaultTransaction": {SkipDefaultTransaction: true},
		"Both":                   {PrepareStmt: true, SkipDefaultTransaction: true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := open(t, "GORM")

			s.requireSameAsPool(t, func(ctx context.Context, db client, items []item) error {
				orm := db.orm.Session(session).Table(s.table).WithContext(ctx)
				err := orm.Create(&items).Error
				if err != nil {
					require.NoError(t, orm.Model(&items[1]).Update("name", "old").Error)
				}
				return err
			})
		})
	}
}

type item struct {
	ID   int
	Name string
}

// requireSameAsPool writes pairs of items on the pool and then in a handler, carrying on after each
// error. The first, third and last pairs each have an item that PostgreSQL rejects.
func (s *service) requireSameAsPool(t *testing.T, write func(ctx context.Context, db client, items []item) error) {
	t.Helper()
	run := func(ctx context.Context, db client) (steps []step) {
		for _, items := range [][]item{
			{{1, "too long"}, {2, "a"}},
			{{3, "b"}, {4, "b"}},
			{{5, "c"}, {3, "c"}},
			{{6, "d"}, {7, "d"}},
			{{6, "e"}, {8, "e"}},
		} {
			err := write(ctx, db, items)
			steps = append(steps, step{state: sqlstate.Of(err), hasFailed: err != nil})
		}
		return steps
	}

	want := run(t.Context(), s.onPool)
	wantRows := s.takeRows(t)
	require.Equal(t, "23505", want[2].state)

	// The second event gets its first savepoint along with the claim.
	for range 2 {
		var got []step
		err := s.deliver(t, readCommitted, func(ctx context.Context) { got = append(got, run(ctx, s.db)...) })

		require.NoError(t, err)
		require.Equal(t, want, got)
		require.Equal(t, wantRows, s.takeRows(t))
	}
}
