package lostworktest

import (
	"context"
	"slices"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
)

// callbackCase is a handler that registers callbacks with the function that it's given. A callback
// is named after the write that it belongs to, or "read" if there is none.
type callbackCase struct {
	// only is set if the case needs one of the two stores.
	only string

	// except is set if a database lacks the case's SQL.
	except string

	run func(h handle, register func(name string))

	// want lists the callbacks that run, in order.
	want []string
}

const (
	pgxStore = "pgx"
	sqlStore = "database/sql"

	readEffects   = "select count(*) from effect"
	updateNothing = "update effect set name = 'found' where name = 'missing'"
)

var callbackCases = map[string]callbackCase{
	"transactions": {want: []string{"before", "committed", "after"}, run: func(h handle, register func(string)) {
		h.write("before")
		register("before")

		tx := h.begin()
		register("ahead of its write")
		tx.write("undone")
		register("undone")
		tx.rollback()

		tx = h.begin()
		defer tx.rollback()
		tx.write("committed")
		register("committed")
		tx.commit()

		h.write("after")
		register("after")
	}},
	"a later rollback": {want: []string{"committed"}, run: func(h handle, register func(string)) {
		tx := h.begin()
		tx.write("committed")
		register("committed")
		tx.commit()

		tx = h.begin()
		tx.write("undone")
		tx.rollback()
	}},
	"a failed statement": {run: func(h handle, register func(string)) {
		tx := h.begin()
		register("rejected")
		require.Error(h.t, tx.try("insert into effect values (null)"))
		tx.rollback()
	}},

	"a reader's deferred Rollback": {want: []string{"read"}, run: func(h handle, register func(string)) {
		tx := h.begin()
		defer tx.rollback()
		tx.exec(readEffects)
		register("read")
	}},
	"statements that match no row": {want: []string{"read"}, run: func(h handle, register func(string)) {
		tx := h.begin()
		defer tx.rollback()
		tx.exec(updateNothing)
		tx.exec("delete from effect where name = 'missing'")
		register("read")
	}},
	"a query that matches no row": {except: "MySQL", want: []string{"read"}, run: func(h handle, register func(string)) {
		tx := h.begin()
		defer tx.rollback()
		tx.query(updateNothing + " returning name")
		register("read")
	}},
	"a savepoint that matches no row": {want: []string{"read"}, run: func(h handle, register func(string)) {
		h.exec("savepoint a")
		h.exec(updateNothing)
		register("read")
		h.exec("rollback to savepoint a")
	}},
	"a write beside a statement that matches no row": {run: func(h handle, register func(string)) {
		tx := h.begin()
		defer tx.rollback()
		tx.query("insert into effect values ('undone')")
		tx.exec(updateNothing)
		register("undone")
	}},
	"a batch and a copy without rows": {only: pgxStore, want: []string{"read"}, run: func(h handle, register func(string)) {
		tx := h.begin()
		defer tx.rollback()
		tx.sendBatch(readEffects, updateNothing, "with missing as (select 1) "+updateNothing)
		_, err := tx.on.(pgx.Tx).CopyFrom(h.ctx, pgx.Identifier{"effect"}, []string{"name"}, pgx.CopyFromRows(nil))
		require.NoError(h.t, err)
		register("read")
	}},
	"writes that the last row count leaves out": {only: pgxStore, run: func(h handle, register func(string)) {
		const insert = "insert into effect values ('undone')"

		for _, write := range []func(tx handle){
			func(tx handle) { tx.exec(insert + "; " + updateNothing) },
			func(tx handle) { tx.exec("with added as (" + insert + ") " + updateNothing) },
			func(tx handle) {
				tx.exec("with added as (" + insert + " returning name) select from added where false")
			},
			func(tx handle) { tx.exec("do $$ begin " + insert + "; end $$") },
			func(tx handle) { tx.sendBatch(insert, updateNothing) },
		} {
			tx := h.begin()
			write(tx)
			register("undone")
			tx.rollback()
		}
	}},
	"a read-only transaction that calls a function": {want: []string{"read"}, run: func(h handle, register func(string)) {
		tx := h.beginReadOnly()
		defer tx.rollback()
		tx.exec("select lower(name) from effect")
		register("read")
	}},
	"a write that survives a reader's Rollback": {want: []string{"beside"}, run: func(h handle, register func(string)) {
		tx := h.beginReadOnly()
		defer tx.rollback()
		tx.exec(readEffects)
		h.write("beside")
		register("beside")
	}},
	"a reader around a rolled back transaction": {want: []string{"read"}, run: func(h handle, register func(string)) {
		reader := h.beginReadOnly()
		defer reader.rollback()
		register("read")

		tx := h.begin()
		tx.write("undone")
		register("undone")
		tx.rollback()
	}},

	"a canceled transaction": {only: sqlStore, want: []string{"after"}, run: func(h handle, register func(string)) {
		cancel := writeAndRegisterCancelably(h, register)
		cancel()

		// The store may not have rolled back yet.
		register("after")
		h.write("after")
	}},
	"a transaction that's canceled last": {only: sqlStore, run: func(h handle, register func(string)) {
		defer writeAndRegisterCancelably(h, register)()
	}},
	"a cancellation after the commit": {want: []string{"committed"}, run: func(h handle, register func(string)) {
		var cancel context.CancelFunc
		h.ctx, cancel = context.WithCancel(h.ctx)
		defer cancel()

		tx := h.begin()
		tx.write("committed")
		register("committed")
		tx.commit()
	}},

	"savepoints": {want: []string{"released", "retried"}, run: func(h handle, register func(string)) {
		h.exec("savepoint a")
		h.write("released")
		register("released")
		h.exec("release savepoint a")

		h.exec("savepoint a")
		h.write("undone")
		register("undone")
		h.exec("rollback to savepoint a")
		h.write("retried")
		register("retried")
	}},
	"a savepoint that's rolled back twice": {run: func(h handle, register func(string)) {
		tx := h.eventTx()
		tx.exec("savepoint a")
		for range 2 {
			tx.write("undone")
			register("undone")
			tx.exec("rollback to savepoint a")
		}
	}},
	"savepoints in scripts": {only: pgxStore, run: func(h handle, register func(string)) {
		const insert = "insert into effect values ('undone')"

		h.exec("savepoint a; " + insert)
		register("after the savepoint")
		h.exec("rollback to savepoint a")

		tx := h.begin()
		register("before the savepoint")
		tx.exec(insert + "; savepoint b")
		tx.exec("rollback to savepoint b")
		tx.rollback()
	}},
	"an inner savepoint": {want: []string{"outer"}, run: func(h handle, register func(string)) {
		h.exec("savepoint a")
		h.write("outer")
		register("outer")
		h.exec("savepoint b")
		h.write("undone")
		register("undone")
		h.exec("rollback to savepoint b")
	}},
	"a savepoint around released work": {run: func(h handle, register func(string)) {
		h.exec("savepoint a")
		h.exec("savepoint b")
		h.write("undone")
		register("undone")
		h.exec("release savepoint b")

		tx := h.begin()
		tx.write("undone")
		register("undone")
		tx.commit()
		h.exec("rollback to savepoint a")
	}},
	"a savepoint that has only read": {want: []string{"read"}, run: func(h handle, register func(string)) {
		h.exec("savepoint a")
		h.exec(readEffects)
		register("read")
		h.exec("rollback to savepoint a")
	}},

	"nested transactions": {only: pgxStore, want: []string{"committed", "after", "read"}, run: func(h handle, register func(string)) {
		nested := h.eventTx().begin()
		defer nested.rollback()
		nested.write("committed")
		register("committed")

		inner := nested.begin()
		inner.write("undone")
		register("undone")
		inner.rollback()

		nested.write("after")
		register("after")
		nested.commit()

		reader := h.eventTx().begin()
		defer reader.rollback()
		reader.exec(readEffects)
		register("read")
	}},
	"a nested transaction in a rolled back one": {only: pgxStore, run: func(h handle, register func(string)) {
		tx := h.begin()
		defer tx.rollback()

		nested := tx.begin()
		nested.write("undone")
		register("undone")
		nested.commit()
	}},
}

// writeAndRegisterCancelably leaves a transaction open, for database/sql to roll back on cancel.
func writeAndRegisterCancelably(h handle, register func(string)) (cancel context.CancelFunc) {
	h.ctx, cancel = context.WithCancel(h.ctx)
	h.begin().write("undone")
	register("undone")
	return cancel
}

func testCallbacks(t *testing.T, d dbtest.Driver) {
	db := open(t, d)

	for name, c := range callbackCases {
		if c.only != "" && (c.only == pgxStore) != db.hasPgxStore() {
			continue
		}
		if c.except != "" && d.Is(c.except) {
			continue
		}

		var called []string
		registerWith := func(t *testing.T, ctx context.Context) func(string) {
			return func(name string) {
				require.NoError(t, idempotency.AfterCommit(ctx, func(context.Context) error {
					called = append(called, name)
					return nil
				}))
			}
		}
		requireCalled := func(t *testing.T) {
			t.Helper()
			effects := db.takeEffects(t)
			require.Equal(t, c.want, called)
			require.ElementsMatch(t, slices.DeleteFunc(called, func(name string) bool { return name == "read" }), effects)
		}

		t.Run(name, func(t *testing.T) {
			require.NoError(t, db.deliver(t, db.middleware(t), func(h handle) { c.run(h, registerWith(t, h.ctx)) }))

			requireCalled(t)
		})

		// The events of a batch share their savepoints, whichever context each call has.
		t.Run(name+" in a batch", func(t *testing.T) {
			called = nil

			acked := db.deliverBatch(t, func(msgs []*message.Message) {
				c.run(handle{t: t, ctx: msgs[1].Context(), on: db.db}, registerWith(t, msgs[2].Context()))
			}, "a", "b", "c")

			require.Len(t, acked, 3)
			requireCalled(t)
		})
	}
}
