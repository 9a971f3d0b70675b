package migrations

import (
	"context"
	"database/sql"
	"log/slog"
	"slices"
	"strconv"
	"strings"

	"github.com/watermill-idempotency/idempotency/internal/core/logs"
)

// place is where the search path leads for a table.
type place struct {
	candidate
	// awaited are schemas that come earlier in the path, but were missing or closed to the role when it began to use the table.
	awaited []string
	// hidden is a schema that comes later in the path and has the table, although this one does not.
	hidden string
}

// candidate is a schema of the search path, or public as the last resort.
type candidate struct {
	name string
	// isOfRole says that this is the role's own schema, which the path calls "$user".
	isInPath, isOfRole    bool
	isUsable, isCreatable bool
	hasTable, hasAnyTable bool
	// isGranted says that the table belongs to the role or is granted to it by name.
	isGranted bool
	// notes holds what [place.note] has written.
	notes string
}

// choose returns the place of a table. schema is "" for the default, which is the first usable schema of the search path.
//
// That schema may be empty because it has appeared after the tables were made. But it may also be a new tenant's, who must not
// share claims. So tables further on count only if they are known to be this path's.
func choose(ctx context.Context, db *sql.DB, schema, table string) (p place, err error) {
	if schema != "" {
		return place{candidate: candidate{name: schema}}, nil
	}
	path, err := readPath(ctx, db, table)
	if err != nil {
		return p, err
	}
	i := slices.IndexFunc(path, func(c candidate) bool { return c.isUsable || !c.isInPath })
	first := path[i]
	p.candidate = first
	for _, c := range path[i:] {
		if c.hasTable && (c == first || strings.Contains(c.notes, noteFor(first.name)) || first.isOfRole && c.isInPath && c.isGranted) {
			p = place{candidate: c}
			if c != first && !first.isOfRole {
				p.awaited = []string{first.name}
			}
			break
		}
		if c.hasTable && c.isInPath && p.hidden == "" {
			p.hidden = c.name
		}
	}
	for _, c := range path[:i] {
		if c.isOfRole || c.name == p.name {
			continue
		}
		// Without tables to keep, Migrate creates the schema that the path asks for.
		if c.isCreatable && !p.hasAnyTable {
			p.candidate = c
			break
		}
		p.awaited = append(p.awaited, c.name)
	}
	return p, nil
}

// readPath reads the setting itself, because current_schemas leaves out what does not exist.
func readPath(ctx context.Context, db *sql.DB, table string) (path []candidate, err error) {
	rows, err := db.QueryContext(ctx, `with entry as (
			select coalesce(replace(m[1], '""', '"'), lower(m[2] collate "C")) as word, position
			from regexp_matches(current_setting('search_path'), '"((?:[^"]|"")*)"|([^,"[:space:]]+)', 'g') with ordinality found (m, position)
			union all select 'public', null
		)
		select s.name::text, position is not null, word = '$user',
			coalesce(has_schema_privilege(n.oid, 'usage'), false), n.oid is null and has_database_privilege(current_database(), 'create'),
			c.oid is not null, exists (select from pg_class where relnamespace = n.oid and relname ~ '^idempotency_(claim|.*outbox)$'),
			exists (select from aclexplode(coalesce(c.relacl, acldefault('r', c.relowner)))
				where privilege_type = 'INSERT' and pg_get_userbyid(grantee) = current_user),
			coalesce(col_description(c.oid, 1), '')
		from entry
		cross join lateral (select case word when '$user' then current_user else word::name end as name) s
		left join pg_namespace n on n.nspname = s.name
		left join pg_class c on c.relnamespace = n.oid and c.relname = $1
		where word <> '' and left(word, 3) <> 'pg_' order by position`, table)
	if err != nil {
		return nil, err
	}
	defer func() { _ = rows.Close() }()
	for rows.Next() {
		var c candidate
		err := rows.Scan(&c.name, &c.isInPath, &c.isOfRole, &c.isUsable, &c.isCreatable, &c.hasTable, &c.hasAnyTable, &c.isGranted, &c.notes)
		if err != nil {
			return nil, err
		}
		path = append(path, c)
	}
	return path, rows.Err()
}

// keepPlace lets later starts find the table after an awaited schema has appeared.
func keepPlace(ctx context.Context, db *sql.DB, log *slog.Logger, schema, table, quoted string) error {
	p, err := choose(ctx, db, schema, table)
	if err != nil || len(p.awaited) == 0 {
		return err
	}
	log = log.With("table", quoted+table, "skipped", strings.Join(p.awaited, ", "))
	if err := p.note(ctx, db, quoted+table); err != nil {
		log.ErrorContext(ctx, logs.Mistake(logs.MissingSchema, "idempotency: a missing schema of the search path will hide the table once it exists; use WithSchema"), "err", err)
	} else {
		log.WarnContext(ctx, "idempotency: table is not in the schema that the search path names first, so tenants may share it; use WithSchema")
	}
	return nil
}

// note records which schemas of the search path were missing when the role began to use the table. If one appears later, [choose]
// then keeps the table instead of making an empty one there. The record is in the comment of the first column, because that of the table
// holds its version.
func (p place) note(ctx context.Context, db *sql.DB, quotedTable string) error {
	var added strings.Builder
	for _, name := range p.awaited {
		if !strings.Contains(p.notes, noteFor(name)) {
			added.WriteString(noteFor(name))
		}
	}
	if added.Len() == 0 {
		return nil
	}
	tx, err := db.BeginTx(ctx, nil)
	if err != nil {
		return err
	}
	defer func() { _ = tx.Rollback() }()
	// Consumers do not wait for this lock. Without it, two services could overwrite each other's note.
	_, err = tx.ExecContext(ctx, "set local lock_timeout = '2s'; lock table "+quotedTable+" in share update exclusive mode")
	if err != nil {
		return err
	}
	var comment string
	err = tx.QueryRowContext(ctx, `select format('comment on column %s.%I is %L', $1::text, attname, concat(col_description(attrelid, 1), $2::text))
		from pg_attribute where attrelid = to_regclass($1) and attnum = 1`, quotedTable, added.String()).Scan(&comment)
	if err != nil {
		return err
	}
	if _, err := tx.ExecContext(ctx, comment); err != nil {
		return err
	}
	return tx.Commit()
}

func noteFor(schema string) string {
	return "[watermill-idempotency, also for schema " + strconv.QuoteToASCII(schema) + "]"
}
