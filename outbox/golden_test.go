package outbox

import (
	"database/sql"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/goldentest"
)

func TestGolden(t *testing.T) {
	t.Parallel()
	for name, answers := range map[string]goldentest.Answers{
		"postgresql":          {"from pg_attribute": {"shop", "bytea", false}},
		"postgresql_json":     {"from pg_attribute": {"shop", "json", false}},
		"postgresql_unleased": {"from pg_attribute": {"shop", "bytea", true}},
		"sqlite":              {"select version()": {goldentest.SQLiteError{Code: 1}}, "outbox_lease limit 1": {goldentest.SQLiteError{Code: 1}}},
		"mysql":               nil,
		"vitess":              nil,
		"vitess_sharded":      nil,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			// A slow commit would send a further statement.
			synctest.Test(t, func(t *testing.T) {
				server := goldentest.NewServer(t, name)
				server.Answer(goldenAnswers)
				server.Answer(answers)
				if strings.HasPrefix(name, "postgresql") {
					server.Answer(goldentest.Answers{"select version()": {"PostgreSQL"}})
				}

				record(t, server).Check(t, name)
			})
		})
	}
}

func TestDelaysAreRefusedOnVitess(t *testing.T) {
	t.Parallel()
	for _, name := range []string{"vitess", "vitess_sharded"} {
		server := goldentest.NewServer(t, name)
		server.Answer(goldenAnswers)
		server.Answer(goldentest.Answers{"select @@max_allowed_packet": {1 << 20}})

		migrateErr := Migrate(t.Context(), server.DB, WithDelays())
		_, newErr := New(t.Context(), server.DB, WithDelays())

		require.ErrorIs(t, migrateErr, errDelaysOnVitess)
		require.ErrorIs(t, newErr, errDelaysOnVitess)
	}
}

var goldenAnswers = goldentest.Answers{
	"select version()":         {"8.4.2"},
	"show columns":             {"", "", "", "", "", "STORED GENERATED"},
	"current_database()::text": {"1", "shop"},
	"select @@hostname":        {"", "", ""},
	"select count(*),":         {1, 1},
	"@@read_only":              {1, true, "0"},
	"@@autocommit from":        {1, true},
	"select min(id) from":      {1},
	"select max(id)":           {1},
	"select held_until":        {true},
	"select message_id":        {true},
	"0), size from":            {1, 1, 1},
	"select sqlite_version()":  {"3.35.0"},
	"pragma_database_list":     {"shop.db"},
	"select max(held_until":    {nil},
	"select coalesce(max(id)":  {1},
	"0), length(envelope)":     {1, 1, 1},
	`select (select "offset"`:  {1},
	`select coalesce((select`:  {1},

	"and has_sequence_privilege(sequence,": {"'shop.idempotency_outbox_pkey'", "'shop.idempotency_outbox_offset_seq'", 15},
	"with server as materialized":          {1, 2, 777, 2, "10:10:"},

	"order by due_at, id limit": {1, 1, 1, 1},
	"_lease limit 1 for update": {1},
	"with due as":               {1, 2},
	"select last_insert":        {1, 2},
}

func record(t *testing.T, server *goldentest.Server) *goldentest.File {
	t.Helper()
	ctx, f, quiet := t.Context(), server.NewFile(), WithLogger(watermill.NopLogger{})
	f.Add("Migrate")(Migrate(ctx, server.DB, quiet))
	server.Answer(goldentest.Answers{"select @@max_allowed_packet": {1 << 20}, "outbox_lease limit 1": {1}})
	o, err := New(ctx, server.DB, quiet)
	f.Add("New")(err)
	conn, err := server.DB.Conn(ctx)
	require.NoError(t, err)
	defer func() { require.NoError(t, conn.Close()) }()

	d := o.dialect
	if s, ok := d.(*sqlite); ok {
		// On the other databases, New has inserted a message.
		tx, err := conn.BeginTx(ctx, nil)
		require.NoError(t, err)
		f.Add("insert")(s.insert(ctx, tx, make([][]byte, 2)))
		require.NoError(t, tx.Rollback())
		s.writeConn.Store(conn)
	}
	session := d.(sessionDialect)
	f.Add("begin")(session.begin(ctx, conn))
	f.Add("first")(d.firstOffset(ctx, conn))
	f.Add("peek")(d.peek(ctx, conn))
	f.Add("last")(d.lastOffset(ctx, conn))
	f.Add("list")(d.list(ctx, conn, 1, 2, 3))
	f.Add("load")(d.load(ctx, conn, []int64{1, 2}))
	f.Add("take")(d.takeBatch(ctx, conn))
	f.Add("setLease")(d.setLeaseExpiry(ctx, conn, 1, leaseDuration))
	f.Add("hold")(d.acquireOrRenewLease(ctx, conn, 9))
	f.Add("release")(d.releaseLease(ctx, conn, 9))
	f.Add("delete")(d.delete(ctx, conn, []rowID{{1, 10}, {2, 20}}))
	f.Add("backlog")(d.backlog(ctx, conn))
	recordDelayed(t, f, d, conn)
	f.Add("commit")(session.commit(ctx, conn))
	f.Add("rollback")(session.rollback(ctx, conn))
	return f
}

func recordDelayed(t *testing.T, f *goldentest.File, d dialect, conn *sql.Conn) {
	t.Helper()
	var table delayedTable
	switch d := d.(type) {
	case postgreSQL:
		table = postgreSQLDelayed{outbox: d}
	case mySQL:
		table = mySQLDelayed{outbox: d}
	case *sqlite:
		table = sqliteDelayed{outbox: d}
	default:
		return
	}

	ctx := t.Context()
	f.Add("delayed.insert")(table.insertInOwnTx(ctx, conn, make([]encodedMessage, 2)))
	f.Add("delayed.lock")(table.lock(ctx, conn))
	f.Add("delayed.list")(table.list(ctx, conn, 3))
	f.Add("delayed.peek")(table.peek(ctx, conn))
	f.Add("delayed.move")(table.move(ctx, conn, []int64{2, 1}))
}

// The servers of the other tests are shared, so none of them can become read-only.
func TestPeekDistrustsAReplicaOfMySQL(t *testing.T) {
	t.Parallel()
	for readOnly, want := range map[string]error{"0": nil, "OFF": nil, "1": errReplica, "ON": errReplica} {
		server := goldentest.NewServer(t, "mysql")
		server.Answer(goldentest.Answers{"@@read_only": {nil, true, readOnly}})
		conn, err := server.DB.Conn(t.Context())
		require.NoError(t, err)

		_, err = mySQL{}.peek(t.Context(), conn)

		require.Equal(t, want, err, readOnly)
		require.NoError(t, conn.Close())
	}
}
