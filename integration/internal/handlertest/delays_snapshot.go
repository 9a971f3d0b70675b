package handlertest

import (
	"context"
	"database/sql"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/internal/wait"
	"github.com/watermill-idempotency/idempotency/outbox"
)

// A message rarely falls due just while Run is reading the tables. To make such a move likely, two
// delayed messages keep swapping tables here. Run must still see both of them every time.
func (h habits) delayMovedDuringSnapshot(t *testing.T) {
	t.Parallel()
	var once sync.Once
	var swaps atomic.Int64

	idempotencytest.Run(t, h.server, h.start(func(a App) *message.Router {
		once.Do(func() {
			for _, name := range []string{"a", "z"} {
				publisher := a.publisher(a.Broker, outbox.WithDelays(), outbox.WithName(name))
				require.NoError(a, publisher.Publish(name, reminder(a.Context(), "")))
			}
		})

		db := h.openUnobserved(a)
		ctx, cancel := context.WithCancel(a.Context())
		var swapper sync.WaitGroup
		swapper.Go(func() {
			for wait.Sleep(ctx, 100*time.Microsecond) {
				// On SQLite, a swap fails while the handler holds the write lock.
				if err := swapMessages(context.WithoutCancel(ctx), db, swaps.Load()); err == nil {
					swaps.Add(1)
				}
			}
		})
		a.Cleanup(func() {
			cancel()
			swapper.Wait()
			require.NoError(a, db.Close())
		})

		return a.Handle(a.Store, func(msg *message.Message) error { return a.write(msg.Context(), addVisit) })
	}), Sold("A", "B", "C", "D")...)

	require.Positive(t, swaps.Load())
}

// openUnobserved connects to the service's database without Run's proxy. Otherwise, Run would wait
// for the connection to become idle.
func (h habits) openUnobserved(a App) *sql.DB {
	if a.Driver == "" {
		config, err := pgx.ParseConfig(h.server)
		require.NoError(a, err)
		require.NoError(a, a.SQL.QueryRowContext(a.Context(), "select current_database()").Scan(&config.Database))
		config.RuntimeParams["synchronous_commit"] = "off"
		return stdlib.OpenDB(*config)
	}

	driver := "mysql"
	dsn, _, _ := strings.Cut(a.DSN, "&open_this_with_Driver_of_Service")
	if h.isSQLite() {
		driver = "sqlite"
		dsn += "?_pragma=synchronous(off)"
	}

	db, err := sql.Open(driver, dsn)
	require.NoError(a, err)
	return db
}

func swapMessages(ctx context.Context, db *sql.DB, round int64) error {
	const update = `update idempotency_%s_outbox_delayed set envelope = '{"destination_topic": "%s"}'`

	topicByOutbox := map[string]string{"a": "a", "z": "z"}
	if round%2 == 0 {
		topicByOutbox = map[string]string{"a": "z", "z": "a"}
	}

	tx, err := db.BeginTx(ctx, nil)
	if err != nil {
		return err
	}
	defer func() { _ = tx.Rollback() }()

	for name, topic := range topicByOutbox {
		if _, err := tx.ExecContext(ctx, fmt.Sprintf(update, name, topic)); err != nil {
			return err
		}
	}
	return tx.Commit()
}
