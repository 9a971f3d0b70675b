package migrations

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"log/slog"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

func (d postgreSQL) inspect(ctx context.Context, db *sql.DB, schema string) (opened tables.Dialect, quoted, identity string, err error) {
	t, err := find(ctx, db, d.log, schema, Store)
	if err != nil {
		return nil, "", "", err
	}
	// Some hosting providers do not let users read the control file.
	_ = db.QueryRowContext(ctx, `select s.system_identifier || '/' || d.oid || '/' || to_regclass($1)::oid
		from pg_control_system() s, pg_database d where d.datname = current_database()`, t.schema+claimTable).Scan(&identity)
	return tables.PostgreSQL{}, t.schema, identity, nil
}

func (postgreSQL) locate(ctx context.Context, db *sql.DB, set Set, schema string) (string, error) {
	p, err := choose(ctx, db, schema, set.Table)
	if err != nil {
		return "", err
	}
	var quoted string
	err = db.QueryRowContext(ctx, `select quote_ident($1) || '.'`, p.name).Scan(&quoted)
	return quoted, err
}

func (postgreSQL) version(ctx context.Context, db queryer, set Set, quoted string) (int, error) {
	s, err := lookUp(ctx, db, tables.Unquote(quoted), set)
	return s.version, err
}

// Find returns the quoted schema, with a dot, of a set on PostgreSQL. Its errors wrap [idempotency.ErrSetup] if
// rows would get lost.
func Find(ctx context.Context, db *sql.DB, log *slog.Logger, schema string, set Set) (quoted string, err error) {
	t, err := find(ctx, db, log, schema, set)
	if err == nil && !t.exists {
		err = MissingOutbox(t.schema + set.Table)
	}
	if err == nil {
		err = keepPlace(ctx, db, log, schema, set.Table, t.schema)
	}
	return t.schema, err
}

func find(ctx context.Context, db *sql.DB, log *slog.Logger, schema string, set Set) (state, error) {
	table := set.Table
	p, err := choose(ctx, db, schema, table)
	if err != nil {
		return state{}, err
	}
	t, err := lookUp(ctx, db, p.name, set)
	switch {
	case err != nil:
		return t, err
	case t.isStandby:
		return t, fmt.Errorf("%w: the server is a standby; connect to the primary, for example with target_session_attrs=read-write", idempotency.ErrSetup)
	case t.isUnlogged:
		return t, fmt.Errorf("%w: a crash of the server would empty unlogged tables; execute: alter table %s%s set logged", idempotency.ErrSetup, t.schema, table)
	case p.hidden != "":
		return t, fmt.Errorf("%w: %s is in schema %s, but %s comes first in the search path; choose one with WithSchema, "+
			"or run Migrate only for a new service, because old events count as new in empty tables", idempotency.ErrSetup, table, p.hidden, p.name)
	case !t.exists:
		return t, nil
	}
	// A policy with a condition may be correct, so the service starts.
	if err := checkRowSecurity(ctx, db, t.schema, table); err != nil {
		log.ErrorContext(ctx, "idempotency: cannot confirm that the role may use all rows", "err", err)
	}
	return t, nil
}

// checkRowSecurity fails if row-level security may hide rows from the role, or keep it from writing them. Only a policy without a
// condition surely does neither. The table of claims stands for all tables of the store.
func checkRowSecurity(ctx context.Context, db *sql.DB, schema, table string) error {
	var role, command string
	err := db.QueryRowContext(ctx, `with policy as (
			select polrelid, polcmd, polpermissive,
				coalesce(pg_get_expr(polwithcheck, polrelid), pg_get_expr(polqual, polrelid)) = 'true'
					and coalesce(pg_get_expr(polqual, polrelid), 'true') = 'true' as is_open
			from pg_policy
			where exists (select from unnest(polroles) role where role = 0 or pg_has_role(role, 'usage'))
		)
		select current_user::text, c.relname::text, command.name
		from pg_class c, (values ('r', 'select'), ('a', 'insert'), ('d', 'delete'), ('w', 'update')) command (code, name)
		where c.relnamespace = to_regnamespace($1) and c.relname like 'idempotency\_%' and c.relkind in ('r', 'p') and row_security_active(c.oid)
			and (c.relname = $2 or $2 = 'idempotency_claim' and right(c.relname, 7) <> '_outbox') and has_table_privilege(c.oid, command.name)
			and (command.name <> 'update' or c.relname not in ('idempotency_claim', 'idempotency_produced_message')) -- which are never updated
			and (
				not exists (select from policy p where p.polrelid = c.oid and p.polcmd in ('*', command.code) and p.polpermissive and p.is_open)
				or exists (select from policy p where p.polrelid = c.oid and p.polcmd in ('*', command.code) and not p.polpermissive and p.is_open is not true)
			)
		order by c.relname, command.code limit 1`, withoutDot(schema), table).Scan(&role, &table, &command)
	if errors.Is(err, sql.ErrNoRows) {
		return nil
	}
	if err != nil {
		return err
	}
	return fmt.Errorf(`row-level security may keep role %s from some rows of %s%s on %s; add a policy with "using (true)", or execute: alter table %s%s disable row level security`,
		role, schema, table, command, schema, table)
}

// claimTable is the main table of the store.
const claimTable = "idempotency_claim"

// state is what the catalogue says about the tables.
type state struct {
	// schema is quoted and ends with a dot.
	schema               string
	schemaExists, exists bool
	// version comes from the table's comment, so it needs no table of its own.
	version               int
	isUnlogged, isStandby bool
	// invalidIndex names what an interrupted build has left, if the role can repair it.
	invalidIndex string
}

func (s state) isUpToDate(version int) bool {
	return s.exists && s.version >= version && s.invalidIndex == ""
}

// queryer is a pool or a transaction.
type queryer interface {
	QueryRowContext(ctx context.Context, query string, args ...any) *sql.Row
}

// lookUp reads the catalogue and locks nothing.
func lookUp(ctx context.Context, db queryer, schema string, set Set) (s state, err error) {
	err = db.QueryRowContext(ctx, `select quote_ident(n.name) || '.', to_regnamespace(quote_ident(n.name)) is not null, c.oid is not null,
			coalesce(substring(obj_description(c.oid, 'pg_class') from 'schema version ([0-9]+)')::int, 0),
			exists (select from pg_class p where p.relnamespace = c.relnamespace and p.relname like 'idempotency\_%' and p.relpersistence = 'u'),
			pg_is_in_recovery(),
			coalesce((
				select format('%I.%I', n.name, i.relname) from pg_index x join pg_class i on i.oid = x.indexrelid
				where x.indrelid = c.oid and not x.indisvalid and i.relname = 'idempotency_claim_age' and pg_has_role(c.relowner, 'usage')
			), '')
		from (select $1::text as name) n
		left join pg_class c on c.relnamespace = to_regnamespace(quote_ident(n.name)) and c.relname = $2`, schema, set.Table).
		Scan(&s.schema, &s.schemaExists, &s.exists, &s.version, &s.isUnlogged, &s.isStandby, &s.invalidIndex)
	if s.exists {
		s.version = max(s.version, set.unrecorded())
	}
	return s, err
}
