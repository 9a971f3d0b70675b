package parkedevents

import (
	"context"
	"database/sql"

	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/migrations"
)

// sqlite is the [dialect] for SQLite.
type sqlite struct{}

// placeholders implements [dialect], which describes each entry.
func (sqlite) placeholders() tables.Placeholders {
	const (
		unixEpochJulianDay = "2440587.5"
		millisPerDay       = "86400000"
		unixMillis         = "round((julianday('now') - " + unixEpochJulianDay + ") * " + millisPerDay + ")"
	)

	return tables.Placeholders{
		"now":           "cast(" + unixMillis + " as integer) * 1000",
		"claimTime":     "strftime('%Y-%m-%dT%H:%M:%fZ', 'now')",
		"usePrimaryKey": "",
		"useIndex":      "indexed by idempotency_parked_{arg}",
		"selectBytes":   "cast({arg} as blob)",
		"textToBytes":   "cast({arg} as blob)",
		"bytesContain":  "instr({arg}, ?) > 0",
		"textContains":  "instr(cast({arg} as blob), ?) > 0",
		"bytesEqual":    "cast({arg} as blob) = ?",
		"orUpdate":      "on conflict (name) do update set",
		"orNothing":     "on conflict do nothing",
		"ignore":        "",
		"returning":     " returning {arg}",
		"noLimit":       "",
		"inIndexOrder":  "order by {arg}",
		"forKeyShare":   "",
		"forUpdate":     "",
		"skipLocked":    "",

		"hashPairs": `(select json_extract(value, '$[0]') as asked_line, json_extract(value, '$[1]') as asked_event from json_each(?))`,
	}
}

func (sqlite) gateCondition(queueHashSQL, eventHashSQL string) string {
	return `exists (select 1 from main.idempotency_parked indexed by idempotency_parked_line where line = ` + queueHashSQL + `)
			or exists (select 1 from main.idempotency_parked indexed by idempotency_parked_event where event_hash = ` + eventHashSQL + ` and line is not null)`
}

func (sqlite) checkTables(ctx context.Context, db *sql.DB, schema string) error {
	err := tables.RetryWhileBusy(ctx, func() error {
		return db.QueryRowContext(ctx, migrations.Parking.Probe(schema)).Scan(new(int))
	})

	// SQLite has no specific error code for a missing table.
	if drivers.SQLiteCode(err) == sqlstate.SQLiteError {
		return errNoParking
	}
	return err
}
