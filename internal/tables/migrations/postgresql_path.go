package migrations

import (
	"context"
	"database/sql"
	"slices"

	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// schemaChoice is the result of [chooseSchema].
type schemaChoice struct {
	// schema is where the table is, or should be created. If the user configured the schema, only
	// its name is set.
	schema pathEntry

	// skipped lists the schemas that come earlier on the search path, but were missing or
	// inaccessible when the role started using the table.
	skipped []string

	// hidden is a later schema on the search path that has the table while the chosen schema
	// doesn't. It's empty if there is none.
	hidden string
}

// pathEntry describes a schema on the search path, from the point of view of the current role and
// one table.
type pathEntry struct {
	name string

	// isInPath is false only for the last entry, which adds the public schema as a fallback.
	isInPath bool

	// isUserSchema is true for "$user", the schema that's named after the role.
	isUserSchema bool

	// isUsable is true if the schema exists and the role has the USAGE privilege on it.
	isUsable bool

	// isCreatable is true if the schema doesn't exist and the role is allowed to create it.
	isCreatable bool

	// hasTable is true if the schema contains the table in question.
	hasTable bool

	// hasLibraryTables is true if the schema contains a claims table or any outbox.
	hasLibraryTables bool

	// isGrantedDirectly is true if the role owns the table or was granted INSERT by name, rather
	// than through a group.
	isGrantedDirectly bool

	// columnComment is the comment on the table's first column, which [schemaChoice.recordSkipped]
	// appends to.
	columnComment string
}

// resolveSchema implements [backend].
func (postgreSQL) resolveSchema(ctx context.Context, db *sql.DB, set Set, schema string) (string, error) {
	choice, err := chooseSchema(ctx, db, schema, set.Table)
	if err != nil {
		return "", err
	}

	var schemaPrefix string
	err = db.QueryRowContext(ctx, `select quote_ident($1) || '.'`, choice.schema.name).Scan(&schemaPrefix)
	return schemaPrefix, err
}

// chooseSchema decides which schema a table belongs in. Unless the user configured one, that's
// normally the first usable schema on the search path, or an earlier one that has yet to be
// created; see [createOrSkipEarlier].
//
// The hard case is when that schema lacks the table but a later one has it. The first schema may
// have been created after the table, and then switching to it would lose every claim. But it may
// also belong to a new tenant, who must not share claims with anyone else. A table in a later
// schema is therefore used only if there's evidence that it belongs to this search path, as decided
// by [pathEntry.standsInFor].
func chooseSchema(ctx context.Context, db *sql.DB, schema, table string) (schemaChoice, error) {
	if schema != "" {
		return schemaChoice{schema: pathEntry{name: schema}}, nil
	}

	entries, err := readSearchPath(ctx, db, table)
	if err != nil {
		return schemaChoice{}, err
	}

	// There's always a match, because the entries end with the fallback.
	firstUsable := slices.IndexFunc(entries, func(e pathEntry) bool { return e.isUsable || !e.isInPath })
	choice := chooseFirstOrLater(entries[firstUsable], entries[firstUsable+1:])
	return createOrSkipEarlier(choice, entries[:firstUsable]), nil
}

// searchPathQuery takes a table, and returns the fields of [pathEntry] for each schema. It parses
// the search_path setting itself, because current_schemas omits schemas that don't exist.
//
// The pattern matches one name in search_path. Its first group captures a quoted name, and
// its second an unquoted one.
//
// The columns describe the schema n and its table c, either of which may be missing.
const searchPathQuery = `with entry as (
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
		where word <> '' and left(word, 3) <> 'pg_' order by position`

// readSearchPath returns the schemas on the search path in order, followed by public as a fallback.
func readSearchPath(ctx context.Context, db *sql.DB, table string) ([]pathEntry, error) {
	scan := func(rows *sql.Rows, entry *pathEntry) error {
		return rows.Scan(
			&entry.name,
			&entry.isInPath,
			&entry.isUserSchema,
			&entry.isUsable,
			&entry.isCreatable,
			&entry.hasTable,
			&entry.hasLibraryTables,
			&entry.isGrantedDirectly,
			&entry.columnComment,
		)
	}
	return tables.QueryAll(ctx, db, scan, searchPathQuery, table)
}

// chooseFirstOrLater chooses the first usable schema, unless it lacks the table and a later schema
// stands in for it.
func chooseFirstOrLater(first pathEntry, later []pathEntry) schemaChoice {
	if first.hasTable {
		return schemaChoice{schema: first}
	}

	var hidden string
	for _, entry := range later {
		if !entry.hasTable {
			continue
		}
		if entry.standsInFor(first) {
			choice := schemaChoice{schema: entry}
			if !first.isUserSchema {
				choice.skipped = []string{first.name}
			}
			return choice
		}
		if entry.isInPath && hidden == "" {
			hidden = entry.name
		}
	}
	return schemaChoice{schema: first, hidden: hidden}
}

// createOrSkipEarlier adjusts a choice for the unusable schemas at the start of the search path. It
// switches to the first one that the role can create, unless the chosen schema already has library
// tables, and lists the ones it passes as skipped.
//
// It ignores "$user", which is on PostgreSQL's default path whether or not anyone wants that
// schema.
func createOrSkipEarlier(choice schemaChoice, earlier []pathEntry) schemaChoice {
	for _, unusable := range earlier {
		if unusable.isUserSchema || unusable.name == choice.schema.name {
			continue
		}
		if unusable.isCreatable && !choice.schema.hasLibraryTables {
			// There are no tables to keep, so Migrate can create the schema that the path asks for.
			choice.schema = unusable
			break
		}
		choice.skipped = append(choice.skipped, unusable.name)
	}
	return choice
}

// standsInFor reports whether the table in e should be used even though another schema comes first
// on the search path.
func (e pathEntry) standsInFor(first pathEntry) bool {
	// An earlier startup recorded that it was using this table before the first schema became
	// usable.
	if e.hasSkipMarker(first.name) {
		return true
	}

	// The role has gained a schema of its own, but the table is still meant for it. A grant to a
	// group doesn't count, because a new tenant in the same group would have that too.
	return first.isUserSchema && e.isInPath && e.isGrantedDirectly
}
