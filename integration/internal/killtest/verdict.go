package killtest

import (
	"database/sql"

	"github.com/stretchr/testify/require"
)

// Judge fails the test unless each of so many events has one effect, in the order of its key. The query returns the key and the number
// of each effect in the order of their commits. If order does not matter, the key is the event and the number is 0. Several databases
// are the shards of one.
func (r *Run) Judge(events int, query string, shards ...*sql.DB) {
	r.Helper()
	var effects []effect
	for _, db := range shards {
		read, err := r.effects(db, query)
		require.NoError(r, err)
		effects = append(effects, read...)
	}
	v := judge(events, effects)
	r.Logf("%d events: %+v in %q", events, v, query)
	require.Zero(r, v, query)
}

type effect struct {
	key    string
	number int
}

func (r *Run) effects(db *sql.DB, query string) (effects []effect, err error) {
	rows, err := db.QueryContext(r.Context(), query)
	if err != nil {
		return nil, err
	}
	defer func() { _ = rows.Close() }()
	for rows.Next() {
		var e effect
		if err := rows.Scan(&e.key, &e.number); err != nil {
			return nil, err
		}
		effects = append(effects, e)
	}
	return effects, rows.Err()
}

type verdict struct{ lost, doubled, outOfOrder int }

func judge(events int, effects []effect) (v verdict) {
	isSeen, latest := make(map[effect]bool), make(map[string]int)
	for _, e := range effects {
		if e.number < latest[e.key] {
			v.outOfOrder++
		}
		isSeen[e], latest[e.key] = true, e.number
	}
	v.lost, v.doubled = events-len(isSeen), len(effects)-len(isSeen)
	return v
}

// Count returns the number that a query selects.
func (r *Run) Count(db *sql.DB, query string) (n int) {
	r.Helper()
	require.NoError(r, db.QueryRowContext(r.Context(), query).Scan(&n), query)
	return n
}

// AwaitQuery waits until a query selects at least n.
func (r *Run) AwaitQuery(db *sql.DB, n int, query string) {
	r.Helper()
	r.AwaitCount(query, n, func() int { return r.Count(db, query) })
}
