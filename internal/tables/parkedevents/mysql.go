package parkedevents

import (
	"context"
	"database/sql"
	"errors"
	"fmt"

	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/migrations"
)

// mySQL is the [dialect] for MySQL and Vitess.
type mySQL struct{}

// placeholders implements [dialect], which describes each entry.
func (mySQL) placeholders() tables.Placeholders {
	return tables.Placeholders{
		"now":           "timestampdiff(microsecond, 19700101, utc_timestamp(6))", // since 1970-01-01
		"claimTime":     "utc_timestamp(6)",
		"usePrimaryKey": "force index (primary)",
		"useIndex":      "force index (idempotency_parked_{arg})",
		"selectBytes":   "{arg}",
		"textToBytes":   "{arg}",
		"bytesContain":  "instr({arg}, ?) > 0",
		"textContains":  "instr({arg}, ?) > 0",
		"bytesEqual":    "{arg} = ?",
		"orUpdate":      "on duplicate key update",
		"orNothing":     "",
		"ignore":        "ignore",
		"forKeyShare":   "",
		"forUpdate":     "",
		"skipLocked":    "for update skip locked",

		// MySQL has no RETURNING, so a second statement reads the row. $1 reuses the first
		// statement's first argument, the name.
		"returning": ";\nselect {arg} from {schema}idempotency_parked_name where name = $1 limit 1",

		// With sql_safe_updates, the server rejects some plans unless the statement has a LIMIT.
		"noLimit": "limit 1000000000",

		// MySQL reads in index order anyway, and an ORDER BY would make it sort all the rows.
		"inIndexOrder": "",

		// The argument becomes a subquery. The row of NULLs only gives names to its columns.
		"hashPairs": "(select null as asked_line, null as asked_event union all ?) pairs where asked_event is not null",
	}
}

// gateCondition leaves {arg} in each subquery for an optional locking clause. The column "line"
// holds the queue hash.
func (mySQL) gateCondition(queueHashSQL, eventHashSQL string) string {
	return `coalesce((select 1 from {schema}idempotency_parked force index (idempotency_parked_line) where line = ` + queueHashSQL + ` limit 1 {arg}),
			(select 1 from {schema}idempotency_parked force index (idempotency_parked_event) where event_hash = ` + eventHashSQL + ` and line is not null limit 1 {arg}), 0)`
}

func (mySQL) checkTables(ctx context.Context, db *sql.DB, schema string) error {
	err := db.QueryRowContext(ctx, migrations.Parking.Probe(schema)).Scan(new(int))

	code, _ := drivers.MySQLCode(err)
	switch code {
	case sqlstate.NoTable:
		return errNoParking
	case sqlstate.Denied:
		return fmt.Errorf("%w: %w", errors.ErrUnsupported, parked.ErrMissingOrNoAccess)
	}
	return err
}
