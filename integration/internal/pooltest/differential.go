// Package pooltest tests that store.DB() behaves like its pool, apart from the documented differences.
package pooltest

import (
	"context"
	"database/sql"
	"flag"
	"fmt"
	"log"
	"math"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/lib/pq"
	"github.com/stretchr/testify/require"
	"pgregory.net/rapid"

	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/sqltest"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

// A fixed seed makes each run of a commit test the same programs. The command line overrides it.
func init() {
	if err := flag.Set("rapid.seed", "1"); err != nil {
		log.Fatal(err)
	}
}

// Run runs all scenarios.
func Run(t *testing.T, drivers dbtest.Drivers) {
	drivers.Run(t, dbtest.Scenarios{"Differential": func(t *testing.T, d dbtest.Driver) { Compare(t, d.Open(t)) }})
	drivers.Only("pgx multi mattn").Run(t, dbtest.Scenarios{"DifferencesExist": testDifferencesExist})
}

// Compare runs generated programs on the pool and on store.DB(). A failure prints the smallest program and its seed.
// The flag -rapid.checks sets the number of programs, and -rapid.seed=0 draws new ones. Each store gets opts.
func Compare(t *testing.T, s dbtest.Subject, opts ...sqlstore.Option) {
	t.Helper()
	createTables(t, s)
	stores := map[sql.IsolationLevel]sqltest.Backend{sql.LevelDefault: s.With(t, opts...)}
	for _, level := range levels[1:] {
		stores[level] = s.With(t, append(opts, sqlstore.WithIsolation(level))...)
	}
	if s.Dialect == sqlstore.MySQL() {
		// MySQL needs a named level, and this one lets a program ask for any other.
		stores[sql.LevelDefault] = stores[sql.LevelSerializable]
	}
	rapid.Check(t, func(r *rapid.T) {
		g := generator{Subject: s, isolation: drawIsolation(r), isForHandler: rapid.Bool().Draw(r, "for a handler"), savepoints: new(int)}
		s.Backend = stores[g.named]
		p := rapid.SliceOfN(rapid.Custom(g.step), 1, 6).Draw(r, "program")

		want := observe(r, s, p, s.Pool)

		require.Equal(r, want, observe(r, s, p, s.DB()), "outside of a handler")
		if g.isForHandler {
			require.Equal(r, want, observe(r, s, p, nil), "in a handler")
		}
	})
}

func createTables(t *testing.T, s dbtest.Subject) {
	t.Helper()
	blob := "blob"
	if s.Is("PostgreSQL") {
		blob = "bytea"
	}
	s.Exec(t, "create table item (id integer primary key, name varchar(20), price decimal(8, 2), weight float(20), made date, data "+blob+")")
	s.Exec(t, "create table note (n integer)")
	// Vitess calls no procedure in a sharded keyspace.
	if s.Is("MySQL") && !s.Is("shards") {
		s.Exec(t, "create procedure report() begin select id from item order by id; select 1 from item where false; select name, price from item order by id; end")
		s.Exec(t, "create procedure clear() delete from item")
		s.Exec(t, "create procedure broken() begin select id from item order by id; signal sqlstate '45000'; end")
	}
}

// observe runs a program on db, or in a handler if db is nil. It returns what the program saw and what it left behind.
func observe(t require.TestingT, s dbtest.Subject, p program, db *sql.DB) []string {
	ctx := context.Background()
	r := &recording{db: s.Pool}
	transaction{Body: program{
		call{Text: "delete from item"},
		call{Text: "delete from note"},
		call{Text: "insert into item (id, name, price, weight, made, data) values (1, 'tea', 2.50, 1.2345678, '2020-02-29', ''), (2, null, null, null, null, null)"},
	}}.run(ctx, r, s.Pool)
	require.Contains(t, r.lines, "Commit true\n")

	run := func(ctx context.Context, db *sql.DB) error {
		r = &recording{db: db}
		p.run(ctx, r, db)
		return nil
	}
	var err error
	if db == nil {
		err = s.Subscribe(t, run)("1")
	} else {
		err = run(ctx, db)
	}
	r.ok("event", err)
	if r.forgotten != nil {
		_ = r.forgotten.Rollback()
	}
	if r.kept != nil {
		readNotes.run(ctx, r, r.kept)
		_ = r.kept.Close()
	}

	s.RequireIdle(t)
	call{Text: "select * from item order by id", IsQuery: true}.run(ctx, r, s.Pool)
	call{Text: "select * from note order by n", IsQuery: true}.run(ctx, r, s.Pool)
	for i, line := range r.lines {
		r.lines[i] = rpcPrefix.ReplaceAllString(line, "")
	}
	return r.lines
}

// rpcPrefix is a part of Vitess' errors that it leaves out for the first statement of a transaction.
var rpcPrefix = regexp.MustCompile(`rpc error: code = \w+ desc = `)

var levels = []sql.IsolationLevel{sql.LevelDefault, sql.LevelReadCommitted, sql.LevelRepeatableRead, sql.LevelSerializable}

// isolation has the level that the store names, if any, and the one that the transactions of a program usually ask for.
type isolation struct{ named, usual sql.IsolationLevel }

func drawIsolation(t *rapid.T) isolation {
	return isolation{rapid.SampledFrom(levels).Draw(t, "named level"), rapid.SampledFrom(levels).Draw(t, "usual level")}
}

// ask draws the level of a transaction. Without a named level, the events of PostgreSQL can have only one.
func (i isolation) ask(t *rapid.T, isPostgreSQLEvent bool) sql.IsolationLevel {
	if i.named == sql.LevelDefault && !allows("Setting an isolation level", isPostgreSQLEvent) {
		return i.usual
	}
	asked := rapid.SampledFrom(levels).Draw(t, "level")
	if !allows("Setting an isolation level", i.named != sql.LevelDefault && asked > i.named) {
		return i.named
	}
	return asked
}

// generator draws programs. It leaves out only those that meet a [known] difference, or that have no single result on the pool.
type generator struct {
	dbtest.Subject
	isolation
	isForHandler bool
	savepoints   *int
}

// savepoint returns a name for the savepoint of a transaction.
func (g generator) savepoint() string {
	if !allows(transactionAsSQL, g.isForHandler) {
		*g.savepoints++
	}
	return fmt.Sprint("savepoint a", *g.savepoints)
}

// allows reports whether a program may be drawn, which it may not if it meets a known difference.
func allows(difference string, isMet bool) bool { return !isMet || !known(difference) }

func (g generator) step(t *rapid.T) step {
	switch rapid.IntRange(0, 3).Draw(t, "step") {
	case 0:
		return g.call(t, false)
	case 1:
		// SQLite makes a writer wait for open rows of another connection.
		inner := g.note(t)
		if g.Is("SQLite") {
			inner = call{Text: "select count(*) from item", IsQuery: true}
		}
		return call{Text: "select * from item order by id", IsQuery: true, WhileOpen: program{inner}}
	case 2:
		return g.transaction(t, !g.Is("SQLite"))
	}
	first := g.call(t, false)
	first.IsCancelled = false
	c := connection{Body: program{first, g.transaction(t, false)}}
	if allows(transactionAsSQL, g.isForHandler) && rapid.Bool().Draw(t, "discard") {
		c.Body, c.IsDiscarded = append(c.Body, call{Text: "begin"}, g.note(t)), true
	}
	return c
}

// transaction draws a transaction. A cancelled one ends in the background, so only those that block no other step may be cancelled.
func (g generator) transaction(t *rapid.T, mayCancel bool) step {
	tx := transaction{Options: sql.TxOptions{Isolation: g.ask(t, g.isForHandler && g.Is("PostgreSQL"))}}
	tx.End = rapid.SampledFrom([]string{"commit", "rollback", "cancel"}).Draw(t, "end")
	if tx.End == "cancel" && !mayCancel {
		tx.End = "rollback"
	}
	if g.Is("SQLite") || rapid.Bool().Draw(t, "alone") {
		tx.Body = rapid.SliceOfN(rapid.Custom(func(t *rapid.T) step { return g.call(t, true) }), 0, 4).Draw(t, "body")
		if rapid.Bool().Draw(t, "savepoint") {
			savepoint := g.savepoint()
			end := rapid.SampledFrom([]string{"release ", "rollback to "}).Draw(t, "end of the savepoint") + savepoint
			at := rapid.IntRange(0, len(tx.Body)).Draw(t, "its place")
			tx.Body = append(slices.Insert(tx.Body, at, step(call{Text: savepoint})), call{Text: end})
		}
		if g.Is("pq") && rapid.Bool().Draw(t, "copy") {
			tx.Body = slices.Insert(tx.Body, 0, step(copyIn{1, 2}))
		}
		return tx
	}
	tx.Body = program{call{Text: "select * from item order by id", IsQuery: true}}
	if allows("Writing outside an open transaction", g.isForHandler && tx.End != "commit") {
		tx.Body = append(tx.Body, g.note(t))
	}
	switch rapid.IntRange(0, 2).Draw(t, "beside") {
	case 0:
		tx.Body = append(tx.Body, beside{g.note(t)})
	case 1:
		end := rapid.SampledFrom([]string{"commit", "rollback"}).Draw(t, "inner end")
		tx.Body = append(tx.Body, transaction{Options: tx.Options, Body: program{g.note(t)}, End: end})
	default:
		tx.Overlap = program{g.note(t)}
	}
	if allows("Writing outside an open transaction", g.isForHandler && tx.End != "commit") && rapid.Bool().Draw(t, "savepoint") {
		at := len(tx.Body)
		if allows("Writing outside an open transaction", g.isForHandler) {
			at = rapid.IntRange(0, at).Draw(t, "its place")
		}
		savepoint := g.savepoint()
		tx.Body = append(slices.Insert(tx.Body, at, step(call{Text: savepoint})), g.note(t), call{Text: "rollback to " + savepoint})
	}
	return tx
}

func (g generator) note(t *rapid.T) call {
	return call{Text: g.bind("insert into note (n) values (?)"), Args: []any{rapid.IntRange(0, 9).Draw(t, "n")}}
}

// template is a statement for the drivers that are named, or for all.
type template struct {
	drivers, text                  string
	args                           []any
	isQuery, mayFail, isUnprepared bool
}

func (g generator) call(t *rapid.T, inTx bool) call {
	id := rapid.IntRange(1, 4).Draw(t, "id")
	name := rapid.SampledFrom([]any{"", "é'; commit", nil, sql.NullString{String: "valuer", Valid: true}}).Draw(t, "name")
	data := rapid.SampledFrom([][]byte{nil, {}, {0, 255}}).Draw(t, "data")
	templates := slices.DeleteFunc([]template{
		{text: "select * from item order by id", isQuery: true},
		{text: "select name, data, id + 1, 'x; drop y' from item where id >= ? order by id", args: []any{id}, isQuery: true},
		{text: "update item set name = ?, data = ? where id = ?", args: []any{name, data, &id}},
		{text: "delete from item where id = ?", args: []any{id}},
		{text: "insert into item (id, made) values (?, ?)", args: []any{id, time.Date(2024, 1, 2, 0, 0, 0, 0, time.UTC)}, mayFail: true},
		{text: "select id from item where id = ?", args: []any{struct{}{}}, isQuery: true, mayFail: true},
		{text: "select * from missing", isQuery: true, mayFail: true, isUnprepared: known("`Prepare`")},
		{drivers: "PostgreSQL SQLite", text: "insert into item (id) values (?) returning id", args: []any{id}, isQuery: true, mayFail: true},
		{drivers: "PostgreSQL MySQL", text: "select id from item where id = ? for update", args: []any{id}, isQuery: true},
		{drivers: "PostgreSQL", text: "select 6 / (3 - n) from generate_series(1, 4) n", isQuery: true, mayFail: true},
		{drivers: "pgx", text: "select id from item where id = any(?) order by id", args: []any{[]int{id, 2}}, isQuery: true},
		{drivers: "pgx", text: "select name from item where id = @id", args: []any{pgx.NamedArgs{"id": id}}, isQuery: true, isUnprepared: true},
		{drivers: "pq", text: "select id from item where id = any(?) order by id", args: []any{pq.Array([]int{id, 2})}, isQuery: true},
		{drivers: "pq multi", text: "select id from item order by id; select 'a', 2", isQuery: true, isUnprepared: true},
		{drivers: "MySQL", text: "select ? + 0", args: []any{uint64(math.MaxUint64)}, isQuery: true},
		{drivers: "MySQL", text: "call report()", isQuery: true},
		{drivers: "MySQL", text: "call broken()", isQuery: true, mayFail: true},
		{drivers: "SQLite", text: "select name from item where id = :id", args: []any{sql.Named("id", id)}, isQuery: true},
	}, func(s template) bool {
		// Vitess refuses procedures that return rows.
		if g.Is("Vitess") && strings.HasPrefix(s.text, "call ") {
			return true
		}
		return !g.Is(s.drivers) || s.mayFail && g.isForHandler && !inTx && g.Is("PostgreSQL") && known("Ignoring a SQL error")
	})
	s := rapid.SampledFrom(templates).Draw(t, "statement")
	c := call{Text: g.bind(s.text), Args: s.args, IsQuery: s.isQuery, IsCancelled: rapid.IntRange(0, 9).Draw(t, "cancel") == 5}
	// PostgreSQL refuses to prepare a statement in a transaction that has failed.
	if !s.isUnprepared && allows("`Prepare`", inTx && g.Is("PostgreSQL")) {
		c.IsPrepared = rapid.Bool().Draw(t, "prepare")
	}
	if allows("Reading only part of a result", (s.mayFail || s.drivers == "pq multi") && g.isForHandler) {
		c.Limit = rapid.IntRange(0, 2).Draw(t, "limit")
	}
	return c
}

// bind numbers the placeholders of a statement if the database needs that.
func (g generator) bind(text string) string {
	for n := 1; g.Is("PostgreSQL") && strings.Contains(text, "?"); n++ {
		text = strings.Replace(text, "?", fmt.Sprint("$", n), 1)
	}
	return text
}
