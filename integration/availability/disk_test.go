package availability_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
)

// TestFullDisk fills the disk of the database under load, and frees it.
func TestFullDisk(t *testing.T) {
	t.Parallel()
	requireRoot(t)
	server := prepareServer(t, "127.0.0.1")
	run := func(name string, args ...string) {
		output, err := exec.CommandContext(context.WithoutCancel(t.Context()), name, args...).CombinedOutput()
		require.NoError(t, err, "%s", output)
	}
	run("mount", "-t", "tmpfs", "-o", "size=200m,mode=777", "tmpfs", server.Dir)
	t.Cleanup(func() { run("umount", server.Dir) })
	server.init(t)
	server.exec(t, "create table effect (event_id text, filler text)")

	const events = 4000
	var processed atomic.Int32
	results, queue := make(chan error, events*len(stores)), make(chan func() error, events*len(stores))
	for name, newStore := range stores {
		store := newStore(t, server.config(t))
		idem, err := idempotency.New(store, idempotency.WithSubscriberID(name), idempotency.WithLogger(watermill.NopLogger{}))
		require.NoError(t, err)
		handle := idem.Middleware(func(msg *message.Message) ([]*message.Message, error) {
			return nil, executeInHandler(msg.Context(), "insert into effect values ('"+name+msg.UUID+"', repeat(md5(random()::text), 200))")
		})
		for i := range events {
			queue <- func() error {
				_, err := handle(message.NewMessage(fmt.Sprint(i), nil))
				processed.Add(1)
				return err
			}
		}
	}
	close(queue)
	for range 8 {
		go func() {
			for deliver := range queue {
				results <- deliver()
			}
		}()
	}
	require.Eventually(t, func() bool { return processed.Load() > 500 }, time.Minute, time.Millisecond)

	filler, err := os.Create(server.Dir + "/filler")
	require.NoError(t, err)
	zeros, err := os.Open("/dev/zero")
	require.NoError(t, err)
	_, err = io.Copy(filler, zeros)
	require.Error(t, err, "the disk is not full")
	require.NoError(t, errors.Join(filler.Close(), zeros.Close()))
	stopped := int32(-1)
	require.Eventually(t, func() bool { // no event succeeds
		before := stopped
		stopped = processed.Load()
		return before == stopped
	}, time.Minute, 3*time.Second)
	require.Less(t, int(stopped), events*len(stores), "the disk was full too late")
	require.NoError(t, os.Remove(filler.Name()))
	if server.Run("pg_ctl", "status") != nil { // it could not write its log
		server.start(t)
	}

	for range events * len(stores) {
		require.NoError(t, <-results, "dead-lettered")
	}
	var rows, distinct int
	conn := connect(t, server.config(t))
	require.NoError(t, conn.QueryRow(t.Context(), "select count(*), count(distinct event_id) from effect").Scan(&rows, &distinct))
	require.Equal(t, []int{events * len(stores), events * len(stores)}, []int{rows, distinct})
}

// TestWrongClock runs a consumer whose clock is years behind. Only the clock of the database says when a claim is old.
func TestWrongClock(t *testing.T) {
	t.Parallel()
	config := pgtest.Config(t, 1).ConnConfig
	config.Database = pgtest.Database(t, "")
	for name, newStore := range stores {
		synctest.Test(t, func(t *testing.T) {
			require.Equal(t, 2000, time.Now().Year())
			store := newStore(t, config.Copy())
			for _, eventID := range []string{"young", "old"} {
				tx, _, err := store.Claim(t.Context(), claimOf(name, eventID))
				require.NoError(t, err)
				require.NoError(t, execute(t.Context(), tx, "update idempotency_claim set claimed_at = now() - interval '61 minutes' where event_id = 'old'"))
				require.NoError(t, tx.Commit(t.Context(), nil))
			}

			deleted, err := store.(idempotency.Operator).Purge(t.Context(), name, time.Hour)

			require.NoError(t, err)
			require.EqualValues(t, 1, deleted)
			_, record, err := store.Claim(t.Context(), claimOf(name, "young"))
			require.NoError(t, err)
			require.NotNil(t, record)
		})
	}
}
