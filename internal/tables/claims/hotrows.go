package claims

import (
	"context"
	"sync"
	"time"
)

const (
	// crowd is how many events must wait for rows. PostgreSQL may wake them all after each commit, which costs little if they
	// are fewer.
	crowd = 8
	// The crowd must last for 1,000 events, so that neither a burst nor one long transaction is logged.
	claimsPerLook, looksInARow = 200, 5
	// lookRest is the time without looks after one has found no crowd, because each reads all locks of the server.
	lookRest = 10 * time.Second
)

// hotRows is the state of [Table.WarnOfHotRows].
type hotRows struct {
	mu           sync.Mutex
	claims, hits int
	missed       time.Time
}

// Row is that of pgx or of database/sql.
type Row interface{ Scan(dest ...any) error }

// WarnOfHotRows logs once if most events keep waiting for locked rows. Stores call it before each claim, outside its transaction.
// It does not limit the events in flight, because slow handlers could then hold up all others.
func (t *Table) WarnOfHotRows(ctx context.Context, inFlight int, query func(text string) Row) {
	h := &t.hotRows
	// No event waits for the look of another.
	if t.rowWaits == "" || inFlight <= crowd || !h.mu.TryLock() {
		return
	}
	defer h.mu.Unlock()
	if h.claims++; h.claims%claimsPerLook != 0 || h.hits == looksInARow || time.Since(h.missed) < lookRest {
		return
	}
	var events, waiting int
	var statement string
	// The role may not be allowed to look. Other errors show in the claim.
	if err := query(t.rowWaits).Scan(&events, &waiting, &statement); err != nil || waiting < crowd || waiting <= events/2 {
		h.hits, h.missed = 0, time.Now()
		return
	}
	if h.hits++; h.hits == looksInARow {
		t.tables.Log(ctx).WarnContext(ctx, "idempotency: most events wait for the same rows, which slows down all events; "+
			"write them in batches, see docs/guides/batches.md, or give this handler at most 4 events at once", "statement", statement, "waiting", waiting)
	}
}
