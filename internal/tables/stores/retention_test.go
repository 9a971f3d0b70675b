package stores_test

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"
	"io"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/core/event"
	"github.com/watermill-idempotency/idempotency/internal/core/jobs"
	"github.com/watermill-idempotency/idempotency/internal/core/limits"
	"github.com/watermill-idempotency/idempotency/internal/core/wait"
	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/testkit/goldentest"
)

func TestRetentionOnVitessShards(t *testing.T) {
	t.Parallel()
	const handlers = 10

	for name, blocked := range map[string]string{"Healthy": "no statement", "Locked": "delete", "Silent": ""} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				gate := &vtgate{blocked: blocked}
				db := sql.OpenDB(gate)
				db.SetMaxOpenConns(1)
				defer func() { require.NoError(t, db.Close()) }()
				retention := retentionOn(t, db)

				for i := range handlers {
					result := event.Result{Outcome: event.Processed}
					result.SubscriberID = fmt.Sprint("handler-", i)
					retention.Listen(t.Context(), result)
				}
				<-time.After(2 * limits.BackgroundTimeout)

				require.EqualValues(t, handlers, gate.purges.Load())
				require.Zero(t, db.Stats().WaitCount, "the purges asked for a second connection")
			})
		})
	}
}

func retentionOn(t *testing.T, db *sql.DB) *jobs.Retention {
	t.Helper()
	shardKey := func(*message.Message) string { return "7" }
	config := tables.Config{ShardKey: &shardKey, Logger: watermill.NopLogger{}}
	parts, _ := recordStart(t, goldentest.NewServer(t, "vitess_sharded"), tables.MySQL{}, config)
	parts.Tables.Access = func(do func(*sql.DB) error) error { return do(db) }

	return &jobs.Retention{
		Store:   parts.Operator(),
		Period:  time.Hour,
		Logger:  watermill.NopLogger{},
		MayPark: func(context.Context, string) bool { return false },
	}
}

// vtgate stands in for a keyspace with two shards, and serves one connection at a time.
type vtgate struct {
	// The first shard never answers a statement that contains blocked.
	blocked string

	// purges counts the searches for expired claims on the second shard.
	purges atomic.Int64

	target string
}

func (g *vtgate) Connect(context.Context) (driver.Conn, error) {
	g.target = ""
	return g, nil
}

func (*vtgate) Driver() driver.Driver               { return nil }
func (*vtgate) Prepare(string) (driver.Stmt, error) { return nil, errors.ErrUnsupported }
func (*vtgate) Begin() (driver.Tx, error)           { return nil, errors.ErrUnsupported }
func (*vtgate) Close() error                        { return nil }

func (g *vtgate) ExecContext(ctx context.Context, text string, args []driver.NamedValue) (driver.Result, error) {
	_, err := g.QueryContext(ctx, text, args)
	return driver.RowsAffected(0), err
}

func (g *vtgate) QueryContext(ctx context.Context, text string, _ []driver.NamedValue) (driver.Rows, error) {
	delay := time.Millisecond
	if g.target == "shop/-80" && strings.Contains(text, g.blocked) {
		delay = time.Hour
	}
	if !wait.Sleep(ctx, delay) {
		// A real driver closes the connection, so the rollback that follows does not wait.
		g.target = ""
		return nil, ctx.Err()
	}

	switch {
	case strings.HasPrefix(text, "use "):
		g.target = strings.Split(text, "`")[1]
	case strings.Contains(text, "vitess_shards"):
		return &rows{{"shop/-80"}, {"shop/80-"}}, nil
	case strings.Contains(text, "idempotency_change"):
		return &rows{{0}}, nil
	case strings.Contains(text, "union all"):
		// There is a claim in each third of the retention period.
		return &rows{{1, nil, nil}, {1, nil, nil}, {1, nil, nil}}, nil
	case strings.Contains(text, "max(claimed_at)") && g.target == "shop/80-":
		g.purges.Add(1)
	}
	return &rows{{nil}}, nil
}

type rows [][]driver.Value

func (r *rows) Columns() []string {
	if len(*r) == 0 {
		return nil
	}
	return make([]string, len((*r)[0]))
}

func (*rows) Close() error { return nil }

func (r *rows) Next(to []driver.Value) error {
	if len(*r) == 0 {
		return io.EOF
	}

	copy(to, (*r)[0])
	*r = (*r)[1:]
	return nil
}
