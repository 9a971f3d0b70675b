package parkedevents

import (
	"context"
	"database/sql"
	"errors"
	"fmt"

	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// postgreSQL is the [dialect] for PostgreSQL.
type postgreSQL struct{}

// placeholders implements [dialect], which describes each entry.
func (postgreSQL) placeholders() tables.Placeholders {
	return tables.Placeholders{
		"now":           "(extract(epoch from statement_timestamp()) * 1000000)::bigint",
		"claimTime":     "now()",
		"useIndex":      "",
		"usePrimaryKey": "",
		"selectBytes":   "encode({arg}, 'base64')",
		"textToBytes":   "convert_to({arg}, 'UTF8')",
		"bytesContain":  "position(?::bytea in {arg}) > 0",
		"textContains":  "position(?::bytea in convert_to({arg}, 'UTF8')) > 0",
		"bytesEqual":    "{arg} = ?::bytea",
		"orUpdate":      "on conflict (name) do update set",
		"orNothing":     "on conflict do nothing",
		"ignore":        "",
		"returning":     " returning {arg}",
		"noLimit":       "",
		"inIndexOrder":  "order by {arg}",
		"forKeyShare":   "for key share",
		"forUpdate":     "for update",
		"skipLocked":    "for update skip locked",

		"hashPairs": `(select k ->> 0 as asked_line, k ->> 1 as asked_event from json_array_elements(?::text::json) k) pairs`,
	}
}

func (postgreSQL) gateCondition(queueHashSQL, eventHashSQL string) string {
	return "{schema}idempotency_parked_gate(" + queueHashSQL + ", " + eventHashSQL + ")"
}

// checkTables consults the catalog rather than trying the tables, because the server logs every
// query that fails.
func (postgreSQL) checkTables(ctx context.Context, db *sql.DB, schema string) error {
	const query = `select has_table_privilege(to_regclass($1), 'select') and has_table_privilege(to_regclass($2), 'select')`

	var mayRead sql.NullBool // NULL if a table is missing
	err := db.QueryRowContext(ctx, query, schema+"idempotency_parked", schema+"idempotency_parked_name").Scan(&mayRead)
	if err != nil {
		return err
	}

	if !mayRead.Valid {
		return errNoParking
	}
	if !mayRead.Bool {
		return fmt.Errorf("%w: %w", errors.ErrUnsupported, parked.ErrNoAccess)
	}
	return nil
}

// indexScanDialect begins PostgreSQL transactions in which the planner uses index scans whatever
// the statistics say. An outage can fill the table within seconds, which makes those statistics
// useless.
type indexScanDialect struct {
	tables.PostgreSQL

	durability durability
}

// Begin implements [tables.Dialect]. The idle timeout keeps a frozen instance from holding a name's
// lock indefinitely.
func (d indexScanDialect) Begin(ctx context.Context, conn *sql.Conn) error {
	// These are the settings of [tables.BeginOwn] and a few more, all in one statement.
	const begin = `begin read write, isolation level read committed;
		select set_config('enable_sort', 'off', true), set_config('jit', 'off', true),
			set_config('enable_seqscan', 'off', true), set_config('enable_bitmapscan', 'off', true),
			set_config('idle_in_transaction_session_timeout', '25s', true), `

	statement := begin + tables.RestoreSynchronousCommit
	if d.durability == mayBeLost {
		statement = begin + "set_config('synchronous_commit', 'off', true)"
	}

	_, err := conn.ExecContext(ctx, statement)
	return err
}
