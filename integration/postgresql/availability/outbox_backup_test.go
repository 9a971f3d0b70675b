package availability_test

import (
	"context"
	"database/sql"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/availabilitytest"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/outboxtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/outbox"
)

// These tests use a simulated clock, so a forwarder polls only when the test lets time pass.
const (
	outboxPollInterval     = 200 * time.Millisecond
	outboxFullScanInterval = 10 * time.Second
)

// withAndWithoutKey runs a test for both kinds of forwarder, each on its own server.
func withAndWithoutKey(t *testing.T, test func(t *testing.T, server availabilitytest.Server, key outbox.Option)) {
	t.Helper()
	for name, key := range map[string]outbox.Option{"plain": outbox.WithKey(nil), "keyed": outboxtest.ByLetter} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			server := availabilitytest.PrepareServer(t, "127.0.0.1")
			require.NoError(t, server.Init("autovacuum = off\nfsync = off\n"))
			server.Up(t)

			test(t, server, key)
		})
	}
}

// outboxInstance is an outbox with its own pool and broker.
type outboxInstance struct {
	db     *sql.DB
	box    *outbox.Publisher
	broker *outboxtest.Broker
}

func newOutboxInstance(t *testing.T, config *pgx.ConnConfig, opts ...outbox.Option) outboxInstance {
	t.Helper()
	db := stdlib.OpenDB(*config)
	t.Cleanup(func() { require.NoError(t, db.Close()) })

	broker := &outboxtest.Broker{Messages: make(chan *message.Message, 50_000)}
	box, err := outbox.OpenPublisher(t.Context(), db, broker, append(opts, outboxtest.SameService)...)
	require.NoError(t, err)
	return outboxInstance{db: db, box: box, broker: broker}
}

func (o outboxInstance) start(t *testing.T) {
	t.Helper()
	outboxtest.Start(t, o.box)
	synctest.Wait()
}

// store stores messages in a transaction that it leaves open.
func (o outboxInstance) store(t *testing.T, uuids ...string) *sql.Tx {
	t.Helper()
	tx, err := o.db.BeginTx(t.Context(), nil)
	require.NoError(t, err)

	o.storeIn(t, tx, uuids...)
	return tx
}

func (o outboxInstance) storeIn(t *testing.T, tx *sql.Tx, uuids ...string) {
	t.Helper()
	messages := make([]*message.Message, len(uuids))
	for i, uuid := range uuids {
		messages[i] = message.NewMessageWithContext(outbox.InTx(t.Context(), tx), uuid, nil)
	}
	require.NoError(t, o.box.Publish("labels", messages...))
}

func (o outboxInstance) publish(t *testing.T, uuids ...string) {
	t.Helper()
	require.NoError(t, o.store(t, uuids...).Commit())
}

// forwardedWithin lets time pass, and returns the messages that have reached the broker.
func (o outboxInstance) forwardedWithin(t *testing.T, d time.Duration) []string {
	t.Helper()
	<-time.After(d)
	synctest.Wait()
	return o.broker.UUIDs(t, len(o.broker.Messages))
}

// outboxReads returns how many rows and index pages have been read in the outbox table. Each pool
// must have a single connection, which is made to report its statistics first.
func outboxReads(t *testing.T, pools ...*sql.DB) (rows, indexPages int) {
	t.Helper()
	for _, db := range pools {
		dbtest.ExecuteAll(t, db, "select pg_stat_force_next_flush()")
	}

	const query = `select seq_tup_read + (select sum(idx_tup_read) from pg_stat_user_indexes), idx_blks_hit + idx_blks_read
		from pg_stat_user_tables join pg_statio_user_tables using (relname) where relname = 'idempotency_outbox'`
	require.NoError(t, pools[0].QueryRowContext(t.Context(), query).Scan(&rows, &indexPages))
	return rows, indexPages
}

func TestOutboxSkipsForwardedMessagesDuringBackup(t *testing.T) {
	t.Parallel()
	for name, statement := range map[string]string{
		"backup":                "begin isolation level repeatable read; select 1",
		"backup after a vacuum": "begin isolation level repeatable read; select 1",
		"long write":            "begin; select pg_current_xact_id()",
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			withAndWithoutKey(t, func(t *testing.T, server availabilitytest.Server, key outbox.Option) {
				pgtest.Simulate(t, func(t *testing.T) {
					busy := newOutboxInstance(t, server.Config(t), key)
					idle := newOutboxInstance(t, server.Config(t), key)
					idle.broker.Messages = busy.broker.Messages
					busy.db.SetMaxOpenConns(1)
					idle.db.SetMaxOpenConns(1)
					if strings.HasSuffix(name, "vacuum") {
						server.Exec(t, "vacuum analyze idempotency_outbox")
					}

					// The idle instance polls just after the busy one, so it misses the large burst.
					busy.start(t)
					<-time.After(time.Millisecond)
					idle.start(t)
					sendTen := func() (rows, indexPages int) {
						rowsBefore, pagesBefore := outboxReads(t, busy.db, idle.db)
						for range 10 {
							busy.publish(t, "a")
							require.Len(t, busy.forwardedWithin(t, outboxPollInterval), 1)
						}
						rows, indexPages = outboxReads(t, busy.db, idle.db)
						return rows - rowsBefore, indexPages - pagesBefore
					}
					_, pagesWithoutBackup := sendTen()

					server.Exec(t, statement)
					busy.publish(t, outboxtest.Numbered("abcdefghijklmnopqrst", 1000)...)
					require.Len(t, busy.forwardedWithin(t, time.Second), 20_000)
					rows, indexPages := sendTen()

					t.Log("rows:", rows, "index pages:", indexPages, "without the backup:", pagesWithoutBackup)
					require.Less(t, rows, 1000)
					require.Less(t, indexPages, 3*pagesWithoutBackup, "the indexes are only one level deeper")
				})
			})
		})
	}
}

func TestOutboxFindsLateCommits(t *testing.T) {
	t.Parallel()
	withAndWithoutKey(t, func(t *testing.T, server availabilitytest.Server, key outbox.Option) {
		pgtest.Simulate(t, func(t *testing.T) {
			o := newOutboxInstance(t, server.Config(t), key)

			// A snapshot doesn't list an open transaction unless a newer one has finished.
			newest := o.store(t, "a1")
			o.start(t)
			require.NoError(t, newest.Commit())
			require.Equal(t, []string{"a1"}, o.forwardedWithin(t, outboxPollInterval))

			overtaken := o.store(t, "a2")
			o.publish(t, "b1")
			require.Equal(t, []string{"b1"}, o.forwardedWithin(t, outboxPollInterval))
			require.NoError(t, overtaken.Commit())
			require.Equal(t, []string{"a2"}, o.forwardedWithin(t, outboxPollInterval))
		})
	})
}

// beforeStatement is a tracer that calls itself before each statement.
type beforeStatement func()

func (f beforeStatement) TraceQueryStart(ctx context.Context, _ *pgx.Conn, _ pgx.TraceQueryStartData) context.Context {
	f()
	return ctx
}

func (beforeStatement) TraceQueryEnd(context.Context, *pgx.Conn, pgx.TraceQueryEndData) {}

// A late commit and its successor arrive before each of a poll's statements in turn. The late
// transaction has messages on both sides of the first one that was visible.
func TestOutboxKeepsOrderIfLateCommitInterruptsPoll(t *testing.T) {
	t.Parallel()
	withAndWithoutKey(t, func(t *testing.T, server availabilitytest.Server, key outbox.Option) {
		for position := range 10 {
			pgtest.Simulate(t, func(t *testing.T) {
				writer := newOutboxInstance(t, server.Config(t))
				late := writer.store(t, "a-late1")
				writer.publish(t, "a-other1")
				writer.storeIn(t, late, "a-late2")
				writer.publish(t, "a-other2")

				remaining := -1
				config := server.Config(t)
				config.Tracer = beforeStatement(func() {
					if remaining == 0 {
						require.NoError(t, late.Commit())
						writer.publish(t, "a-successor")
					}
					remaining--
				})
				o := newOutboxInstance(t, config, key)
				remaining = position
				o.start(t)

				forwarded := o.forwardedWithin(t, time.Second)
				validOrders := [][]string{
					{"a-late1", "a-other1", "a-late2", "a-other2", "a-successor"},
					{"a-other1", "a-other2", "a-late1", "a-late2", "a-successor"},
				}
				require.Contains(t, validOrders, forwarded, "before statement %d", position)
			})
		}
	})
}

func TestOutboxForwardsIfItCannotSkipMessages(t *testing.T) {
	t.Parallel()
	withAndWithoutKey(t, func(t *testing.T, server availabilitytest.Server, key outbox.Option) {
		forward := func(config *pgx.ConnConfig) (warnings []string) {
			log := &logtest.Log{}
			pgtest.Simulate(t, func(t *testing.T) {
				o := newOutboxInstance(t, config, key, outbox.WithLogger(log.Logger()))
				o.start(t)
				o.publish(t, "a1", "a2")
				require.Equal(t, []string{"a1", "a2"}, o.forwardedWithin(t, outboxPollInterval))
			})
			return log.With("slow down during backups")
		}
		require.Empty(t, forward(server.Config(t)))

		server.Exec(t, `create user shop in role pg_read_all_data, pg_write_all_data;
			revoke all on function pg_relation_filepath from public`)
		restricted := server.Config(t)
		restricted.User = "shop"
		require.Len(t, forward(restricted), 1)

		server.Exec(t, `alter table idempotency_outbox drop constraint idempotency_outbox_pkey,
			alter "offset" type integer, add primary key ("offset")`)
		require.Empty(t, forward(server.Config(t)))
	})
}
