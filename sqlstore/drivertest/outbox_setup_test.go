package drivertest

import (
	"bytes"
	"context"
	"database/sql"
	"errors"
	"net"
	"os/exec"
	"strconv"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/go-sql-driver/mysql"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/sqltest"
	"github.com/watermill-idempotency/idempotency/outbox"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

// The pool has one connection, so the service gets the one on which the outbox has failed.
func TestMySQLOutboxFailsOnTheDBOfAStore(t *testing.T) {
	t.Parallel()
	config := mySQL(t, "lock_wait_timeout=1234&wait_timeout=2345")
	b := sqltest.Open(t, openDB(t, "mysql", config.FormatDSN(), 1), sqlstore.MySQL(), config.DBName)
	defer func() { require.NoError(t, b.DB().Close()) }()
	openOutbox(t, b.Pool)
	box := openOutbox(t, b.DB())
	b.Exec(t, "drop table idempotency_outbox")

	_, _, err := box.Backlog(t.Context())
	require.Error(t, err)
	b.Exec(t, "insert into effect values ('of the service')")

	require.Equal(t, 1, selectInt(t, openDB(t, "mysql", config.FormatDSN(), 1), "select count(*) from effect"))
	require.Equal(t, 1234, selectInt(t, b.Pool, "select @@lock_wait_timeout"))
	require.Equal(t, 2345, selectInt(t, b.Pool, "select @@wait_timeout"))
}

func TestMySQLOutboxWithOptions(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		safeUpdates int
		hasDatabase bool
	}{"SafeUpdates": {1, true}, "NoDatabase": {0, false}, "Both": {1, false}} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			config := mySQL(t, "sql_safe_updates="+strconv.Itoa(test.safeUpdates)).Clone()
			schema := outbox.WithSchema(config.DBName)
			if !test.hasDatabase {
				config.DBName = ""
			}
			db := openDB(t, "mysql", config.FormatDSN(), 1)
			box := openOutbox(t, db, schema)
			publish(t, db, box, "1", "2")
			openOutbox(t, db, schema) // New tries more statements if messages wait.

			requireForwarded(t, box, "1", "2")

			require.Equal(t, test.safeUpdates, selectInt(t, db, "select @@sql_safe_updates"))
		})
	}
}

func TestMySQLOutboxIsRestoredFromADump(t *testing.T) {
	t.Parallel()
	from, to := mySQL(t, ""), mySQL(t, "")
	db := openDB(t, "mysql", from.FormatDSN(), 4)
	publish(t, db, openOutbox(t, db), "1", "é'\\")

	runClient(t, "mysql", to, runClient(t, "mysqldump", from, nil))

	requireForwarded(t, openOutbox(t, openDB(t, "mysql", to.FormatDSN(), 4)), "1", "é'\\")
}

func TestMySQLOutboxMigratesWhileInUse(t *testing.T) {
	t.Parallel()
	_, db, box := olderOutbox(t)
	executeAll(t, db, "create table parcel (n integer primary key)", "insert into parcel values (0)")
	broker := newBroker()
	forward(t, box, broker)
	migrated := make(chan error, 1)

	var want []string
	for after := 0; after < 10; after += len(migrated) {
		require.NoError(t, change(t.Context(), db, box))
		want = append(want, strconv.Itoa(len(want)+1))
		if len(want) == 10 {
			go func() { migrated <- outbox.Migrate(t.Context(), db) }()
		}
	}

	require.NoError(t, <-migrated)
	require.Equal(t, want, broker.uuids(t, len(want)))
	requireMigrates(t, db)
}

// Older releases insert no size but read it. A slow instance would delete a new message that had the ID of a published one.
func TestMySQLOutboxKeepsSizesAndIDs(t *testing.T) {
	t.Parallel()
	_, db, _ := olderOutbox(t)
	const insert = "insert into idempotency_outbox (created_at, envelope) values (utc_timestamp(), '123')"
	executeAll(t, db, insert, insert, "delete from idempotency_outbox where id = 2")

	requireMigrates(t, db)
	executeAll(t, db, insert)

	require.Equal(t, 2, selectInt(t, db, "select count(*) from idempotency_outbox where size = 3 and id <> 2"))
}

func TestMySQLOutboxWorksWithoutItsMigration(t *testing.T) {
	t.Parallel()
	for name, obstruct := range map[string]func(t *testing.T, config *mysql.Config, db *sql.DB){
		"NoPrivilege": func(t *testing.T, config *mysql.Config, db *sql.DB) {
			config.User, config.Passwd = config.DBName, ""
			executeAll(t, db, "create user "+config.User, "grant select, insert, update, delete on "+config.DBName+".* to "+config.User)
			t.Cleanup(func() { executeAll(t, db, "drop user "+config.User) })
		},
		"Backup": func(t *testing.T, _ *mysql.Config, db *sql.DB) {
			tx, err := db.BeginTx(t.Context(), nil)
			require.NoError(t, err)
			require.NoError(t, tx.QueryRowContext(t.Context(), "select count(*) from idempotency_outbox").Scan(new(int)))
		},
		"Backlog": func(t *testing.T, _ *mysql.Config, db *sql.DB) { doubleOutbox(t, db, 10) },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			config, db, older := olderOutbox(t)
			publish(t, db, older, "1")
			obstruct(t, config, db)
			broker := &broker{messages: make(chan *message.Message, 1<<10)}

			forward(t, openOutbox(t, openDB(t, "mysql", config.FormatDSN(), 4)), broker)

			require.Equal(t, []string{"1"}, broker.uuids(t, 1))
			require.True(t, hasGeneratedColumn(t, db))
		})
	}
}

func TestMySQLOutboxReadsFewRowsOfALargeTable(t *testing.T) {
	t.Parallel()
	db := openDB(t, "mysql", mySQL(t, "").FormatDSN(), 1)
	publish(t, db, openOutbox(t, db), "1")
	doubleOutbox(t, db, 15)
	reads := func() (sum int) {
		for _, name := range []string{"key", "next", "prev", "rnd_next"} {
			var n int
			require.NoError(t, db.QueryRowContext(t.Context(), "show session status like 'Handler_read_"+name+"'").Scan(new(string), &n))
			sum += n
		}
		return sum
	}
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	broker := newBroker()
	broker.refuse = func(*message.Message) error {
		if len(broker.messages) < 100 {
			return nil
		}
		cancel()
		return errors.New("enough")
	}
	before := reads()

	require.NoError(t, openOutbox(t, db).Forward(ctx, broker, nil))

	read := reads() - before
	require.Greater(t, read, 100)
	require.Less(t, read, 10_000, "of 32,768")
}

// olderOutbox returns an outbox on the tables of older releases.
func olderOutbox(t *testing.T) (*mysql.Config, *sql.DB, *outbox.Outbox) {
	t.Helper()
	config := mySQL(t, "")
	db := openDB(t, "mysql", config.FormatDSN(), 4)
	executeAll(t, db, `create table idempotency_outbox (id bigint auto_increment primary key, created_at datetime(6) not null,
			envelope longblob not null, size integer as (length(envelope)) stored) row_format = dynamic`,
		"create table idempotency_outbox_lease (id integer primary key, message_id bigint not null, held_until datetime(6) not null)",
		"insert into idempotency_outbox_lease values (1, 0, utc_timestamp(6))")
	box, err := outbox.New(t.Context(), db)
	require.NoError(t, err)
	return config, db, box
}

// requireMigrates tries several times, because Migrate gives up on a busy server.
func requireMigrates(t *testing.T, db *sql.DB) {
	t.Helper()
	for try := 0; hasGeneratedColumn(t, db); try++ {
		require.Less(t, try, 10, "the table is not migrated")
		require.NoError(t, outbox.Migrate(t.Context(), db))
	}
}

func hasGeneratedColumn(t *testing.T, db *sql.DB) bool {
	t.Helper()
	return selectInt(t, db, "select count(*) from information_schema.columns where table_schema = database() and generation_expression <> ''") > 0
}

func doubleOutbox(t *testing.T, db *sql.DB, times int) {
	t.Helper()
	for range times {
		executeAll(t, db, "insert into idempotency_outbox (created_at, envelope) select created_at, envelope from idempotency_outbox")
	}
}

func requireForwarded(t *testing.T, box *outbox.Outbox, uuids ...string) {
	t.Helper()
	broker := newBroker()
	forward(t, box, broker)
	require.Equal(t, uuids, broker.uuids(t, len(uuids)))
	require.Eventually(t, func() bool { return backlog(t, box) == 0 }, patience, 10*time.Millisecond)
}

// runClient runs a program on a database and returns its output. On Debian it is MariaDB's, which ignores the loose options.
func runClient(t *testing.T, program string, config *mysql.Config, input []byte) []byte {
	t.Helper()
	host, port, err := net.SplitHostPort(config.Addr)
	require.NoError(t, err)
	cmd := exec.CommandContext(t.Context(), program, "--no-defaults", "--host="+host, "--port="+port, "--user="+config.User,
		"--password="+config.Passwd, "--loose-column-statistics=0", "--loose-set-gtid-purged=OFF", config.DBName)
	var log bytes.Buffer
	cmd.Stdin, cmd.Stderr = bytes.NewReader(input), &log
	output, err := cmd.Output()
	require.NoError(t, err, log.String())
	return output
}

func executeAll(t *testing.T, db *sql.DB, statements ...string) {
	t.Helper()
	for _, statement := range statements {
		_, err := db.ExecContext(context.WithoutCancel(t.Context()), statement)
		require.NoError(t, err)
	}
}

func selectInt(t *testing.T, db *sql.DB, query string) (n int) {
	t.Helper()
	require.NoError(t, db.QueryRowContext(t.Context(), query).Scan(&n))
	return n
}
