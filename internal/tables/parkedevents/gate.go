package parkedevents

import (
	"context"
	"crypto/sha256"
	"database/sql"
	"encoding/hex"
	"fmt"
	"strings"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// GateFrom returns the gate of a claim, or nil if it has none for these tables.
func (p *Table) GateFrom(ctx context.Context) *parked.Gate {
	if gate := parked.GateFrom(ctx); gate != nil && p.mayAnswer(gate) {
		return gate
	}
	return nil
}

func (p *Table) mayAnswer(gate *parked.Gate) bool {
	other, ok := gate.Table.(*Table)
	return ok && other.tables.Identity == p.tables.Identity && other.tables.Schema == p.tables.Schema
}

// GateArgs returns the arguments of [Statements.Gate].
func GateArgs(gate *parked.Gate, eventID string) []any {
	return []any{lineOf(gate.Name, gate.Key, eventID), hashOf(gate.Name, eventID)}
}

// Question returns the query that answers a gate after its claim, and the field for the result.
func (p *Table) Question(gate *parked.Gate, eventID string) (query string, args []any, answer *bool) {
	if gate.Retry != nil {
		return p.Outdated, outdatedArgs(*gate.Retry), &gate.IsOutdated
	}
	return p.Gate, GateArgs(gate, eventID), &gate.IsClosed
}

func outdatedArgs(e parked.Leased) []any {
	return []any{e.ID, hashOf(e.Name, e.EventID), blob(e.Context)}
}

// AnswerGate answers the gate of a claim that conn has just inserted, if it has one.
func (p *Table) AnswerGate(ctx context.Context, conn tables.Conn, eventID string) error {
	gate := p.GateFrom(ctx)
	if gate == nil {
		return nil
	}
	gate.IsAnswered = true
	query, args, answer := p.Question(gate, eventID)
	if !p.hasSnapshots(conn) {
		return conn.Scan(ctx, query, args, answer)
	}
	ask := func(beside tables.Conn, session ...any) error {
		return beside.Scan(ctx, query+", "+sessionColumns+" limit 1", args, append([]any{answer}, session...)...)
	}
	if p.askBeside(ctx, ask) {
		return nil
	}
	locking := "select {gate lock in share mode}"
	if gate.Retry != nil {
		locking = selectOutdated("lock in share mode")
	}
	return conn.Scan(ctx, p.expand(locking+" limit 1"), args, answer)
}

// AnswerGateAfter executes a statement on PostgreSQL and answers the gate, in one round trip. A text with two statements can have no
// arguments, and drivers return only its number of rows. So a closed gate returns no row. The hashes have only hexadecimal digits, so
// they are safe in the text. The gate must not be that of a retry.
func (p *Table) AnswerGateAfter(ctx context.Context, conn tables.Conn, statement string, gate *parked.Gate, eventID string) error {
	query := fmt.Sprintf("select where not {schema}idempotency_parked_gate('%s', '%s')", GateArgs(gate, eventID)...)
	rows, err := tables.Affected(conn.ExecContext(ctx, statement+";\n"+tables.In(p.tables.Schema)(query)))
	gate.IsAnswered, gate.IsClosed = true, err == nil && rows == 0
	return err
}

// hasSnapshots reports whether conn leads to MySQL, where a plain read in the transaction would start the handler's snapshot. A locking
// read lets parking wait for the handler, so it is the last resort.
func (p *Table) hasSnapshots(conn tables.Conn) bool {
	_, isMySQL := p.tables.Dialect.(tables.MySQL)
	return isMySQL || conn.IsVitess()
}

// sessionColumns show whether an answer of MySQL is current.
const sessionColumns = "@@autocommit, @@read_only, @@innodb_read_only"

const (
	// besideWait is how long the gate waits for a second connection. Events leave one free, but the rest of the program may use it.
	besideWait = time.Second
	// besideRest is how long the gate does not wait again after it got none, because each event would take besideWait.
	besideRest = time.Minute
)

// askBeside asks the gate on a second connection to MySQL. It reports whether it got an answer that is surely current. A proxy may
// send the query to a replica, and a session without autocommit may have an old snapshot. So ask must scan [sessionColumns] into session.
func (p *Table) askBeside(ctx context.Context, ask func(beside tables.Conn, session ...any) error) bool {
	var isCurrent bool
	err := p.tables.Access(func(db *sql.DB) error {
		pool, missed := db.Stats(), p.besideMissed.Load()
		if pool.MaxOpenConnections == 1 || pool.InUse == pool.MaxOpenConnections && missed != nil && time.Since(*missed) < besideRest {
			return nil
		}
		soon, cancel := context.WithTimeout(ctx, besideWait)
		defer cancel()
		conn, err := db.Conn(soon)
		if err != nil {
			now := time.Now()
			p.besideMissed.Store(&now)
			return err
		}
		defer func() { _ = conn.Close() }()
		var autocommit, readOnly, engineReadOnly string
		err = ask(p.tables.On(conn), &autocommit, &readOnly, &engineReadOnly)
		if err != nil || !tables.IsOn(autocommit) {
			p.tables.Discard(conn)
			return err
		}
		isCurrent = !tables.IsOn(readOnly) && !tables.IsOn(engineReadOnly)
		return nil
	})
	return err == nil && isCurrent
}

// lineOf returns the hash that the events of a key share. Without a key, each event ID has a line of its own.
func lineOf(name, key, eventID string) string {
	if key == "" {
		return hashOf(name, "event", eventID)
	}
	return hashOf(name, "key", key)
}

// hashOf lets an index hold texts of any length. Only the last part may contain a zero byte. The result is stored.
func hashOf(parts ...string) string {
	sum := sha256.Sum256([]byte(strings.Join(parts, "\x00")))
	return hex.EncodeToString(sum[:16])
}
