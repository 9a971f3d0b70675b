// Package audit stores who has changed an event, and when. Its table may be missing or closed to the role, and that never stops a
// change.
package audit

import (
	"context"
	"database/sql"
	"strings"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// Subject is what a person has changed.
type Subject struct {
	// SubscriberID is empty for a call, whose ID takes the place of EventID, and for a message in an outbox.
	// EventID is empty for a change of the whole handler.
	SubscriberID, EventID string
	// Position says where the broker or the outbox had the message, or since when claims were forgotten. It is empty if that is unknown.
	Position string `json:",omitempty"`
}

// Change is the record of one action on one subject.
type Change struct {
	Subject
	// Action is the name of the command. It is stored.
	User, Action string
	ChangedAt    time.Time
}

// Table holds the changes of one database. It is safe for concurrent use.
type Table struct {
	Statements
	tables *tables.Tables
}

// Statements are the texts that differ between dialects. Package costtest must execute each of them.
type Statements struct {
	// A copy of changeValues follows insertChanges for each row.
	insertChanges, changeValues string

	findChanges, listChanges, anyOldChange, purgeChanges string
}

// New returns the changes in the tables.
func New(t *tables.Tables) (*Table, error) {
	marks := tables.Choose(t.Dialect,
		tables.Marks{"now": "clock_timestamp()", "time": "to_json(changed_at)", "cutoff": "now() - make_interval(secs => $2)", "bounded": ""},
		tables.Marks{"now": "utc_timestamp(6)", "time": "concat(changed_at)", "cutoff": "utc_timestamp(6) - interval $2 second", "bounded": " limit 5000"},
		tables.Marks{
			"now": "strftime('%Y-%m-%dT%H:%M:%fZ', 'now')", "time": "changed_at",
			"cutoff": "strftime('%Y-%m-%dT%H:%M:%fZ', 'now', -$2 || ' seconds')", "bounded": "",
		})
	const fromOld = "from {schema}idempotency_change where subscriber_id = $1 and changed_at < {cutoff}"
	s, err := tables.Build(t, marks, func(in tables.Filler) Statements {
		return Statements{
			insertChanges: in("insert into {schema}idempotency_change ({shardColumn}changed_at, event_id, id, subscriber_id, changed_by, action, position) values "),
			changeValues:  in("({ifSharded '0', }{now}, ?, ?, ?, ?, ?, ?)"),
			// With a shard key, the search may lack the end of the event ID. The letter A follows the character @.
			findChanges: in(`select subscriber_id, event_id, position, changed_by, action, {time} from {schema}idempotency_change
				where {ifSharded shard_key = '0' and }(event_id = $1{ifSharded  or event_id > concat($1, '@') and event_id < concat($1, 'A') and ` + tables.PlainID + ` = $1})
				order by changed_at desc limit $2`),
			listChanges: in(`select subscriber_id, event_id, position, changed_by, action, {time} from {schema}idempotency_change
				where {ifSharded shard_key = '0' and }subscriber_id = $1 order by changed_at desc limit $2`),
			anyOldChange: in("select count(*) from (select id " + fromOld + " order by changed_at limit 1) oldest limit 1"),
			purgeChanges: in("delete " + fromOld + "{bounded}"),
		}
	})
	return &Table{s, t}, err
}

// On returns the changes on a shard of [tables.Tables.EachShard].
func (t *Table) On(shard *tables.Tables) *Table { return &Table{t.Statements, shard} }

// Find returns the last changes of an event or a call, newest first.
func (t *Table) Find(ctx context.Context, id string, limit int) ([]Change, error) {
	return t.read(ctx, t.findChanges, id, limit)
}

// List returns the last changes of a subscriber, newest first.
func (t *Table) List(ctx context.Context, subscriberID string, limit int) ([]Change, error) {
	return t.read(ctx, t.listChanges, subscriberID, limit)
}

func (t *Table) read(ctx context.Context, query, id string, limit int) (changes []Change, err error) {
	err = t.tables.Read(ctx, query, []any{storable(id), limit}, tables.EachRow(func(row *sql.Rows) error {
		var c Change
		if err := row.Scan(&c.SubscriberID, &c.EventID, &c.Position, &c.User, &c.Action, tables.Timestamp{To: &c.ChangedAt}); err != nil {
			return err
		}
		changes = append(changes, c)
		return nil
	}))
	return changes, tables.Describe("read the record of changes", unlessOff(err))
}

// HasOld reports whether [Table.Purge] would delete something.
func (t *Table) HasOld(ctx context.Context, subscriberID string, olderThan time.Duration) (bool, error) {
	var n int
	// In a transaction of the store, PostgreSQL reads the index in order, whatever its statistics say.
	err := t.tables.Write(ctx, func(conn tables.Conn) error {
		return conn.Scan(ctx, t.anyOldChange, []any{subscriberID, olderThan.Seconds()}, &n)
	})
	return n > 0, tables.Describe("read the record of changes", unlessOff(err))
}

// Purge deletes the old changes of a subscriber. On MySQL, it takes several transactions, because Vitess and Galera bound their size.
func (t *Table) Purge(ctx context.Context, subscriberID string, olderThan time.Duration) (err error) {
	for deleted := int64(1); deleted > 0 && err == nil; {
		err = t.tables.Write(ctx, func(conn tables.Conn) (err error) {
			deleted, err = tables.Affected(conn.ExecContext(ctx, t.purgeChanges, subscriberID, olderThan.Seconds()))
			return err
		})
	}
	return tables.Describe("purge the record of changes", unlessOff(err))
}

// unlessOff returns nil if err says that the table is missing or closed to the role.
func unlessOff(err error) error {
	state := drivers.PostgreSQLState(err)
	switch number, _ := drivers.MySQLCode(err); {
	case state == sqlstate.UndefinedTable, state == sqlstate.InsufficientPrivilege, number == sqlstate.NoTable, number == sqlstate.Denied:
		return nil
	// SQLite has no code of its own for a missing table, and vtgate has none for one that its VSchema lacks.
	case drivers.SQLiteCode(err) == sqlstate.SQLiteError, number != 0 && strings.Contains(err.Error(), "table idempotency_change not found"):
		return nil
	}
	return err
}
