package idempotency_test

import (
	"context"
	stdsql "database/sql"
	"database/sql/driver"
	"io"
	"testing"

	"github.com/ThreeDotsLabs/watermill-sql/v3/pkg/sql"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
)

// watermill-sql puts the transaction of its subscriber into the message's context. It commits after ours, so a crash in
// between would keep the claim and lose what a handler wrote with it.
func TestTransactionOfWatermillSQL(t *testing.T) {
	t.Parallel()
	receive := func(t *testing.T) *message.Message {
		t.Helper()
		db := stdsql.OpenDB(oneOrder{})
		sub, err := sql.NewSubscriber(db, sql.SubscriberConfig{SchemaAdapter: oneOrder{}, OffsetsAdapter: oneOrder{}}, nil)
		require.NoError(t, err)
		messages, err := sub.Subscribe(t.Context(), "orders")
		require.NoError(t, err)
		t.Cleanup(func() {
			require.NoError(t, sub.Close())
			require.NoError(t, db.Close())
		})
		return <-messages
	}

	inBubble(t, "IsReplacedByOurs", func(t *testing.T) {
		b, ours := setup(t, subscriber), new(stdsql.Tx)
		b.store.raw = ours

		_, err := b.Middleware.Middleware(func(msg *message.Message) ([]*message.Message, error) {
			tx, ok := sql.TxFromContext(msg.Context())
			require.True(t, ok)
			require.Same(t, ours, tx)
			return nil, nil
		})(receive(t))

		require.NoError(t, err)
	})

	inBubble(t, "IsRefusedIfOursHasAnotherType", func(t *testing.T) {
		b := setup(t, subscriber)
		calls := 0

		_, err := b.Middleware.Middleware(func(msg *message.Message) ([]*message.Message, error) {
			if calls++; calls == 1 {
				_, ok := sql.TxFromContext(msg.Context())
				require.False(t, ok)
			}
			return nil, nil
		})(receive(t))

		require.NoError(t, err)
		require.ErrorIs(t, b.observed()[0].Err, idempotency.ErrNoTx)
		require.ErrorContains(t, b.observed()[0].Err, "the handler is using the watermill-sql subscriber's transaction")
	})
}

// oneOrder is a database with one order, and the adapters that read it.
type oneOrder struct{}

func (o oneOrder) Connect(context.Context) (driver.Conn, error) { return o, nil }
func (oneOrder) Driver() driver.Driver                          { return nil }
func (o oneOrder) Begin() (driver.Tx, error)                    { return o, nil }
func (oneOrder) Commit() error                                  { return nil }
func (oneOrder) Rollback() error                                { return nil }
func (oneOrder) Close() error                                   { return nil }
func (o oneOrder) Prepare(string) (driver.Stmt, error)          { return o, nil }
func (oneOrder) NumInput() int                                  { return 0 }
func (oneOrder) Exec([]driver.Value) (driver.Result, error)     { return driver.RowsAffected(1), nil }
func (oneOrder) Query([]driver.Value) (driver.Rows, error)      { return &oneRow{}, nil }

func (oneOrder) InsertQuery(string, message.Messages) (sql.Query, error) { return sql.Query{}, nil }
func (oneOrder) SelectQuery(string, string, sql.OffsetsAdapter) sql.Query {
	return sql.Query{Query: "select"}
}

func (oneOrder) UnmarshalMessage(sql.Scanner) (sql.Row, error) {
	return sql.Row{Offset: 1, Msg: order("1")}, nil
}
func (oneOrder) SchemaInitializingQueries(string) []sql.Query        { return nil }
func (oneOrder) SubscribeIsolationLevel() stdsql.IsolationLevel      { return 0 }
func (oneOrder) AckMessageQuery(string, sql.Row, string) sql.Query   { return sql.Query{Query: "update"} }
func (oneOrder) NextOffsetQuery(string, string) sql.Query            { return sql.Query{} }
func (oneOrder) BeforeSubscribingQueries(string, string) []sql.Query { return nil }
func (oneOrder) ConsumedMessageQuery(string, sql.Row, string, []byte) sql.Query {
	return sql.Query{}
}

type oneRow struct{ isRead bool }

func (*oneRow) Columns() []string { return nil }
func (*oneRow) Close() error      { return nil }
func (r *oneRow) Next([]driver.Value) error {
	if r.isRead {
		return io.EOF
	}
	r.isRead = true
	return nil
}
