package drivertest

import (
	"bytes"
	"context"
	"database/sql"
	"errors"
	"net"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/go-sql-driver/mysql"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
	"github.com/watermill-idempotency/idempotency/internal/testkit/sqltest"
	"github.com/watermill-idempotency/idempotency/outbox"
)

// TestOutbox is in this module because the one of package outbox has no driver for MySQL. That package tests all that does not depend on
// the database.
func TestOutbox(t *testing.T) {
	t.Parallel()

	t.Run("CommitsWithTheHandler", func(t *testing.T) {
		t.Parallel()
		b := openMySQL(t, "")
		box := openOutbox(t, b.Pool)
		errHandler := errors.New("out of paper")
		create := func(result error) func(ctx context.Context, tx *sql.Tx) error {
			return func(ctx context.Context, _ *sql.Tx) error {
				return errors.Join(box.Publish("labels", message.NewMessageWithContext(ctx, "1", []byte("\x00\xffé'\\"))), result)
			}
		}

		require.ErrorIs(t, deliver(t, b, create(errHandler)), errHandler)
		require.Zero(t, backlog(t, box))
		require.NoError(t, deliver(t, b, create(nil)))
		require.Equal(t, 1, backlog(t, box))

		broker := newBroker()
		forward(t, box, broker)
		msg := broker.next(t)
		require.Equal(t, "1", msg.UUID)
		require.Equal(t, "\x00\xffé'\\", string(msg.Payload))
	})

	// A transaction that published first commits while a later one is being forwarded.
	t.Run("MissesNoLateCommit", func(t *testing.T) {
		t.Parallel()
		b := openMySQL(t, "")
		box := openOutbox(t, b.Pool)
		late, err := b.Pool.BeginTx(t.Context(), nil)
		require.NoError(t, err)
		require.NoError(t, box.Publish("labels", message.NewMessageWithContext(outbox.InTx(t.Context(), late), "late", nil)))
		publish(t, b.Pool, box, "early")
		broker := newBroker()
		commit := sync.OnceValue(late.Commit)
		broker.refuse = func(*message.Message) error { return commit() }

		forward(t, box, broker)

		require.Equal(t, []string{"early", "late"}, broker.uuids(t, 2))
	})

	// For a few rows, the server prefers to scan a small table, with locks.
	t.Run("WaitsForNoHandler", func(t *testing.T) {
		t.Parallel()
		b := openMySQL(t, "innodb_lock_wait_timeout=1")
		box := openOutbox(t, b.Pool)
		publish(t, b.Pool, box, "1", "2", "3", "4", "5")
		b.Exec(t, "analyze table {schema}.idempotency_outbox")
		handlers, err := b.Pool.BeginTx(t.Context(), nil)
		require.NoError(t, err)
		defer func() { require.NoError(t, handlers.Rollback()) }()
		require.NoError(t, box.Publish("labels", message.NewMessageWithContext(outbox.InTx(t.Context(), handlers), "6", nil)))
		broker := newBroker()

		forward(t, box, broker)

		require.Equal(t, []string{"1", "2", "3", "4", "5"}, broker.uuids(t, 5))
		require.Eventually(t, func() bool { return backlog(t, box) == 0 }, 10*time.Second, 10*time.Millisecond)
	})

	t.Run("KeepsTheOrderOfChanges", func(t *testing.T) {
		t.Parallel()
		b := openMySQL(t, "")
		b.Exec(t, "create table {schema}.parcel (id integer primary key, n integer not null)")
		b.Exec(t, "insert into {schema}.parcel values (1, 0)")
		box := openOutbox(t, b.Pool)
		const changes = 200
		errs := make(chan error, changes)
		broker := newBroker()
		// In the pool of the changes, a forwarder could wait for a connection until its lease has ended.
		instance := openOutbox(t, openDB(t, "mysql", servers.Address(t, servers.MySQL), 3), outbox.WithSchema(b.Schema))
		for range 3 {
			forward(t, instance, broker)
		}

		for range changes {
			go func() { errs <- change(t.Context(), b.Pool, box) }()
		}

		var want []string
		for i := range changes {
			require.NoError(t, <-errs)
			want = append(want, strconv.Itoa(i+1))
		}
		require.Equal(t, want, broker.uuids(t, changes))
		require.Eventually(t, func() bool { return backlog(t, box) == 0 }, patience, 10*time.Millisecond)
		require.Empty(t, broker.messages)
	})

	t.Run("RepeatsNothingAfterALostCommit", func(t *testing.T) {
		t.Parallel()
		for name, cut := range map[string]func(server net.Conn, commit []byte){
			"Request": func(net.Conn, []byte) {},
			"Answer": func(server net.Conn, commit []byte) {
				_, _ = server.Write(commit)
				_, _ = server.Read(make([]byte, 1))
			},
		} {
			t.Run(name, func(t *testing.T) {
				t.Parallel()
				var w wire
				b := w.open(t, "", 1)
				config, err := mysql.ParseDSN(servers.Address(t, servers.MySQL))
				require.NoError(t, err)
				config.DBName = b.Schema
				db := openDB(t, "mysql", config.FormatDSN(), 4)
				box := openOutbox(t, db)
				publish(t, db, box, "1", "2")
				broker := newBroker()
				broker.refuse = func(msg *message.Message) error {
					if msg.UUID == "2" {
						w.cut.Store(&cut)
					}
					return nil
				}

				forward(t, openOutbox(t, b.Pool), broker)

				require.Eventually(t, func() bool { return backlog(t, box) == 0 }, patience, 10*time.Millisecond)
				publish(t, db, box, "3")
				require.Equal(t, []string{"1", "2", "3"}, broker.uuids(t, 3))
				require.Nil(t, w.cut.Load(), "no COMMIT was lost")
			})
		}
	})

	// The server holds the locks of a host that has vanished. By default, it does so for 8 hours.
	t.Run("GoesOnAfterAHostHasVanished", func(t *testing.T) {
		t.Parallel()
		config := mySQL(t, "")
		db := openDB(t, "mysql", config.FormatDSN(), 4)
		box := openOutbox(t, db)
		publish(t, db, box, "1")
		vanishing := config.Clone()
		host := vanishingHost{gone: make(chan struct{}), end: make(chan struct{})}
		vanishing.DialFunc = host.dial
		connector, err := mysql.NewConnector(vanishing)
		require.NoError(t, err)
		other := sql.OpenDB(connector)
		t.Cleanup(func() { require.NoError(t, other.Close()) })
		t.Cleanup(func() { close(host.end) })
		otherBox := openOutbox(t, other)
		host.vanishes.Store(true)
		broker := newBroker()

		forward(t, otherBox, broker)
		<-host.gone
		forward(t, box, broker)

		require.Equal(t, []string{"1"}, broker.uuids(t, 1))
	})

	t.Run("KeepsItsTurnWhileTheBrokerWorks", func(t *testing.T) {
		t.Parallel()
		config := mySQL(t, "")
		db, first := openDB(t, "mysql", config.FormatDSN(), 4), openDB(t, "mysql", config.FormatDSN(), 1)
		box, firstBox := openOutbox(t, db), openOutbox(t, first)
		_, err := first.ExecContext(t.Context(), "set timestamp = 1") // which would be the time of the lease
		require.NoError(t, err)
		publish(t, db, box, "1")
		lease := func() (until string) {
			require.NoError(t, db.QueryRowContext(t.Context(), "select held_until from idempotency_outbox_lease").Scan(&until))
			return until
		}
		broker := newBroker()
		reached, recovered := make(chan struct{}, 10), make(chan struct{})
		broker.refuse = func(*message.Message) error {
			reached <- struct{}{}
			<-recovered
			return nil
		}

		forward(t, firstBox, broker)
		<-reached
		began := lease()
		forward(t, box, broker)
		require.Eventually(t, func() bool { return lease() != began }, patience, 10*time.Millisecond, "the lease is not renewed")
		close(recovered)

		require.Equal(t, []string{"1"}, broker.uuids(t, 1))
		require.Eventually(t, func() bool { return backlog(t, box) == 0 }, patience, 10*time.Millisecond)
		require.Empty(t, reached, "another instance took the message")
	})

	// All messages of a turn are in memory. A message with more bytes than a turn may have goes out alone.
	t.Run("CountsBytes", func(t *testing.T) {
		t.Parallel()
		b := openMySQL(t, "")
		box := openOutbox(t, b.Pool)
		publish(t, b.Pool, box, "1", strings.Repeat("x", 7<<20), "3") // a third more in the table
		broker := newBroker()
		var waiting []int
		broker.refuse = func(*message.Message) error {
			waiting = append(waiting, backlog(t, box))
			return nil
		}

		forward(t, box, broker)
		broker.uuids(t, 3)

		require.Equal(t, []int{3, 2, 1}, waiting)
	})

	// The server would close the connection, which looks like an outage. So the middleware would try again and again.
	t.Run("RefusesMessagesThatNoPacketHolds", func(t *testing.T) {
		t.Parallel()
		b := openMySQL(t, "")
		box := openOutbox(t, b.Pool)
		var limit int
		require.NoError(t, b.Pool.QueryRowContext(t.Context(), "select @@max_allowed_packet").Scan(&limit))

		require.ErrorContains(t, deliver(t, b, func(ctx context.Context, _ *sql.Tx) error {
			return box.Publish("labels", message.NewMessageWithContext(ctx, "1", make([]byte, limit*3/5)))
		}), "max_allowed_packet")
		require.NoError(t, deliver(t, b, func(ctx context.Context, _ *sql.Tx) error {
			return box.Publish("labels", message.NewMessageWithContext(ctx, "1", make([]byte, limit/2)))
		}))

		require.Equal(t, 1, backlog(t, box))
	})

	t.Run("IgnoresTheSessionOfAHandler", func(t *testing.T) {
		t.Parallel()
		for _, statement := range []string{
			"set collation_connection = utf32_general_ci", "set names gbk", "set sql_mode = 'ANSI_QUOTES,NO_BACKSLASH_ESCAPES,PIPES_AS_CONCAT'",
			"set time_zone = '+09:00'", "set timestamp = 1", "set session transaction read only", "set session transaction isolation level serializable",
			"set autocommit = 0", "set completion_type = 1", "set sql_select_limit = 1", "use mysql",
		} {
			t.Run(statement, func(t *testing.T) {
				t.Parallel()
				config := mySQL(t, "")
				db := openDB(t, "mysql", config.FormatDSN(), 1)
				box := openOutbox(t, db)
				tx, err := db.BeginTx(t.Context(), nil)
				require.NoError(t, err)
				require.NoError(t, sqltest.Execute(statement)(t.Context(), tx))
				var want []string
				for i := range 3 {
					msg := message.NewMessageWithContext(outbox.InTx(t.Context(), tx), "é😀\\'"+strconv.Itoa(i), nil)
					require.NoError(t, box.Publish("labels", msg))
					want = append(want, msg.UUID)
				}
				require.NoError(t, tx.Commit())
				broker := newBroker()

				forward(t, box, broker)

				require.Equal(t, want, broker.uuids(t, 3))
				require.Eventually(t, func() bool { return backlog(t, box) == 0 }, patience, 10*time.Millisecond)
				require.Empty(t, broker.messages)
			})
		}
	})

	// Handlers may wait longer than the outbox.
	t.Run("LeavesTheSettingsOfASession", func(t *testing.T) {
		t.Parallel()
		db := openDB(t, "mysql", mySQL(t, "lock_wait_timeout=1234&wait_timeout=2345").FormatDSN(), 1)
		box := openOutbox(t, db)
		_, err := db.ExecContext(t.Context(), "set completion_type = 1")
		require.NoError(t, err)

		require.Zero(t, backlog(t, box))

		var lock, wait int
		require.NoError(t, db.QueryRowContext(t.Context(), "select @@lock_wait_timeout, @@wait_timeout").Scan(&lock, &wait))
		require.Equal(t, []int{1234, 2345}, []int{lock, wait})
		_, err = db.ExecContext(t.Context(), "set transaction read write")
		require.NoError(t, err, "a transaction is still open")
	})

	t.Run("LogsALockedTable", func(t *testing.T) {
		t.Parallel()
		b := openMySQL(t, "")
		box := openOutbox(t, b.Pool)
		publish(t, b.Pool, box, "1")
		conn, err := b.Pool.Conn(t.Context())
		require.NoError(t, err)
		_, err = conn.ExecContext(t.Context(), "lock tables idempotency_outbox write")
		require.NoError(t, err)
		logger := errorLogger{errs: make(chan error, 10)}
		broker := newBroker()

		forwardWith(t, box, broker, logger)

		require.ErrorContains(t, <-logger.errs, "1205")
		_, err = conn.ExecContext(t.Context(), "unlock tables")
		require.NoError(t, errors.Join(err, conn.Close()))
		require.Equal(t, []string{"1"}, broker.uuids(t, 1))
	})

	t.Run("MigratesInManyInstances", func(t *testing.T) {
		t.Parallel()
		db := openDB(t, "mysql", mySQL(t, "").FormatDSN(), 8)
		errs := make(chan error, 8)

		_, err := outbox.New(t.Context(), db)
		require.ErrorIs(t, err, idempotency.ErrSetup)
		require.ErrorContains(t, err, "run Migrate")
		for range cap(errs) {
			go func() { errs <- outbox.Migrate(t.Context(), db) }()
		}

		for range cap(errs) {
			require.NoError(t, <-errs)
		}
		_, err = outbox.New(t.Context(), db)
		require.NoError(t, err)
	})
}

const patience = time.Minute

func openOutbox(t *testing.T, db *sql.DB, opts ...outbox.Option) *outbox.Outbox {
	t.Helper()
	require.NoError(t, outbox.Migrate(t.Context(), db, opts...))
	box, err := outbox.New(t.Context(), db, opts...)
	require.NoError(t, err)
	return box
}

func backlog(t *testing.T, box *outbox.Outbox) int {
	t.Helper()
	messages, _, err := box.Backlog(t.Context())
	require.NoError(t, err)
	return messages
}

// publish publishes messages whose UUIDs are their payloads, if those are short.
func publish(t *testing.T, db *sql.DB, box *outbox.Outbox, payloads ...string) {
	t.Helper()
	tx, err := db.BeginTx(t.Context(), nil)
	require.NoError(t, err)
	for _, payload := range payloads {
		msg := message.NewMessageWithContext(outbox.InTx(t.Context(), tx), payload[:min(10, len(payload))], []byte(payload))
		require.NoError(t, box.Publish("labels", msg))
	}
	require.NoError(t, tx.Commit())
}

// change counts in a row and publishes the number.
func change(ctx context.Context, db *sql.DB, box *outbox.Outbox) error {
	tx, err := db.BeginTx(ctx, nil)
	if err != nil {
		return err
	}
	var n int
	_, err = tx.ExecContext(ctx, "update parcel set n = n + 1")
	if err == nil {
		err = tx.QueryRowContext(ctx, "select n from parcel").Scan(&n)
	}
	if err == nil {
		err = box.Publish("labels", message.NewMessageWithContext(outbox.InTx(ctx, tx), strconv.Itoa(n), nil))
	}
	if err != nil {
		return errors.Join(err, tx.Rollback())
	}
	return tx.Commit()
}

// broker is a publisher that hands on what it gets, unless refuse returns an error.
type broker struct {
	messages chan *message.Message
	refuse   func(msg *message.Message) error
}

func newBroker() *broker { return &broker{messages: make(chan *message.Message, 1000)} }

// Publish implements [message.Publisher].
func (b *broker) Publish(_ string, messages ...*message.Message) error {
	for _, msg := range messages {
		if b.refuse != nil {
			if err := b.refuse(msg); err != nil {
				return err
			}
		}
		b.messages <- msg
	}
	return nil
}

// Close implements [message.Publisher].
func (b *broker) Close() error { return nil }

func (b *broker) next(t *testing.T) (msg *message.Message) {
	t.Helper()
	select {
	case msg = <-b.messages:
	case <-time.After(patience):
		require.FailNow(t, "nothing came")
	}
	return msg
}

func (b *broker) uuids(t *testing.T, n int) []string {
	t.Helper()
	uuids := make([]string, n)
	for i := range uuids {
		uuids[i] = b.next(t).UUID
	}
	return uuids
}

type errorLogger struct {
	watermill.NopLogger
	errs chan error
}

// Error implements [watermill.LoggerAdapter].
func (l errorLogger) Error(_ string, err error, _ watermill.LogFields) { l.errs <- err }

func forward(t *testing.T, box *outbox.Outbox, to message.Publisher) {
	t.Helper()
	forwardWith(t, box, to, nil)
}

func forwardWith(t *testing.T, box *outbox.Outbox, to message.Publisher, logger watermill.LoggerAdapter) {
	t.Helper()
	ctx, cancel := context.WithCancel(context.WithoutCancel(t.Context()))
	stopped := make(chan error, 1)
	go func() { stopped <- box.Forward(ctx, to, logger) }()
	t.Cleanup(func() {
		cancel()
		require.NoError(t, <-stopped)
	})
}

// vanishingHost vanishes when it has sent the statement that locks the lease.
type vanishingHost struct {
	vanishes  atomic.Bool
	gone, end chan struct{}
}

func (h *vanishingHost) dial(ctx context.Context, network, address string) (net.Conn, error) {
	conn, err := (&net.Dialer{}).DialContext(ctx, network, address)
	return &vanishingConn{Conn: conn, host: h, closed: make(chan struct{})}, err
}

type vanishingConn struct {
	net.Conn
	host   *vanishingHost
	isGone atomic.Bool
	closed chan struct{}
}

func (c *vanishingConn) Write(p []byte) (int, error) {
	if c.isGone.Load() {
		return len(p), nil
	}
	n, err := c.Conn.Write(p)
	if bytes.Contains(p, []byte("for update")) && c.host.vanishes.CompareAndSwap(true, false) {
		// The answer shows that the server has taken the lock.
		_, _ = c.Conn.Read(make([]byte, 1))
		c.isGone.Store(true)
		close(c.host.gone)
	}
	return n, err
}

func (c *vanishingConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	if c.isGone.Load() {
		<-c.closed
		return 0, net.ErrClosed
	}
	return n, err
}

// Close says nothing to the server if the host has vanished.
func (c *vanishingConn) Close() error {
	if !c.isGone.Load() {
		return c.Conn.Close()
	}
	close(c.closed)
	go func() {
		<-c.host.end
		_ = c.Conn.Close()
	}()
	return nil
}
