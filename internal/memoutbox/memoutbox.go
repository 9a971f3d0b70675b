// Package memoutbox holds the outbox tables of an idempotencytest.MemStore. It stands between
// packages outbox and idempotencytest, because importing the latter would link package testing into
// users' services.
//
// The store embeds [Tables] and its transactions embed [Tx]. Neither has exported methods, since
// those would become part of the public API.
package memoutbox

import (
	"slices"
	"sync"
	"time"
)

// Store is a store that embeds [Tables].
type Store interface {
	Identity() string
	memoryOutboxes() *Tables
}

// Tables holds a store's outboxes. The zero value has none.
type Tables struct {
	mu     sync.Mutex // guards byName
	byName map[string]*Table
}

func (t *Tables) memoryOutboxes() *Tables { //nolint:unused // Open calls it through Store.
	return t
}

// Open returns the store's table with the given name, which it creates if necessary.
func Open(store Store, name string) *Table {
	t := store.memoryOutboxes()
	t.mu.Lock()
	defer t.mu.Unlock()

	if t.byName == nil {
		t.byName = make(map[string]*Table)
	}
	if t.byName[name] == nil {
		t.byName[name] = &Table{Lease: make(chan struct{}, 1), changed: make(chan struct{})}
	}
	return t.byName[name]
}

// CountDue returns the number of messages that are ready to go out, in all of the store's tables.
func CountDue(store Store) int {
	t := store.memoryOutboxes()
	t.mu.Lock()
	defer t.mu.Unlock()

	count := 0
	for _, table := range t.byName {
		due, _ := table.Due()
		count += len(due)
	}
	return count
}

// Row is a stored message.
type Row struct {
	Envelope []byte

	// DueAt is zero for a message without a delay.
	DueAt time.Time
}

// Table is one outbox. It's safe for concurrent use.
type Table struct {
	// Lease is a semaphore, held by the forwarder that's publishing the table's messages.
	Lease chan struct{}

	// mu guards the remaining fields.
	mu sync.Mutex

	// rows is sorted by DueAt, which Add sets to at least the current time.
	rows []*Row

	// changed is closed and replaced whenever rows are added.
	changed chan struct{}
}

// Add stores rows without a transaction.
func (t *Table) Add(rows ...Row) {
	t.mu.Lock()
	defer t.mu.Unlock()

	now := time.Now()
	for _, row := range rows {
		if row.DueAt.Before(now) {
			row.DueAt = now
		}
		t.rows = slices.Insert(t.rows, t.countDueLocked(row.DueAt), &row)
	}

	close(t.changed)
	t.changed = make(chan struct{})
}

// Added returns a channel that's closed by the next call to Add.
func (t *Table) Added() <-chan struct{} {
	t.mu.Lock()
	defer t.mu.Unlock()

	return t.changed
}

// Due returns the rows that are ready to go out, in order. next is when another row will be, or zero
// if there is none.
func (t *Table) Due() (rows []*Row, next time.Time) {
	t.mu.Lock()
	defer t.mu.Unlock()

	count := t.countDueLocked(time.Now())
	if count < len(t.rows) {
		next = t.rows[count].DueAt
	}
	return slices.Clone(t.rows[:count]), next
}

// Delete removes a row that Due has returned.
func (t *Table) Delete(row *Row) {
	t.mu.Lock()
	defer t.mu.Unlock()

	t.rows = slices.DeleteFunc(t.rows, func(other *Row) bool { return other == row })
}

func (t *Table) countDueLocked(at time.Time) int {
	if i := slices.IndexFunc(t.rows, func(row *Row) bool { return row.DueAt.After(at) }); i >= 0 {
		return i
	}
	return len(t.rows)
}

// Tx holds the rows that a transaction has inserted. A rollback simply never calls [Commit].
type Tx struct {
	mu      sync.Mutex // guards inserts
	inserts []func()
}

func (tx *Tx) memoryTx() *Tx {
	return tx
}

// Insert has [Commit] add rows to the table. It returns false unless tx is or embeds a [Tx].
func (t *Table) Insert(tx any, rows ...Row) bool {
	holder, ok := tx.(interface{ memoryTx() *Tx })
	if !ok {
		return false
	}

	own := holder.memoryTx()
	own.mu.Lock()
	defer own.mu.Unlock()

	own.inserts = append(own.inserts, func() { t.Add(rows...) })
	return true
}

// Commit adds the transaction's rows to their tables.
func Commit(tx *Tx) {
	tx.mu.Lock()
	defer tx.mu.Unlock()

	for _, insert := range tx.inserts {
		insert()
	}
	tx.inserts = nil
}
