package migrations

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// vindex is the primary vindex of a table.
type vindex struct{ column, name, kind, params string }

var (
	errNoShardKey = fmt.Errorf("%w: the keyspace or its tables are sharded; name the shard key of messages with WithShardKey", idempotency.ErrSetup)
	errNoColumn   = fmt.Errorf("%w: the tables were created without WithShardKey, so their claims have no shard; see docs/guides/vitess.md", idempotency.ErrSetup)
)

// findSharding returns nil unless the tables have a shard key or need one. It fails if the rows of an event would not be on one shard.
func findSharding(ctx context.Context, d tables.Dialect, db *sql.DB, config tables.Config) (*tables.Sharding, error) {
	if _, isMySQL := d.(tables.MySQL); !isMySQL {
		if config.ShardKey != nil {
			return nil, fmt.Errorf("%w: WithShardKey is for Vitess; remove it, or use the dialect MySQL", idempotency.ErrSetup)
		}
		return nil, nil
	}
	quoted, err := MySQLSchema(ctx, db, config.Schema)
	if err != nil {
		return nil, err
	}
	s := &tables.Sharding{ShardKey: config.ShardKey}
	var isSharded bool
	if s.Keyspace, isSharded, err = findKeyspace(ctx, db, quoted); isSharded {
		var ofClaims vindex
		ofClaims, err = checkVSchema(ctx, db, quoted)
		s.Vindex = ofClaims.kind
	}
	if err != nil {
		return nil, err
	}
	columns, err := schemaColumns(ctx, db, quoted)
	switch {
	case err != nil && !isMissing(err):
		return nil, err
	case slices.Contains(columns, "shard_key"):
		return s, nil
	case config.ShardKey == nil && !isSharded:
		return nil, nil
	case len(columns) > 0:
		return nil, errNoColumn
	}
	return s, nil
}

// findKeyspace returns the name of a quoted schema if it is a keyspace of Vitess.
func findKeyspace(ctx context.Context, db *sql.DB, quoted string) (name string, isSharded bool, err error) {
	if _, isVitess, err := tables.FindVitess(ctx, db); !isVitess {
		return "", false, err
	}
	rows, err := db.QueryContext(ctx, "show vschema keyspaces")
	if err != nil {
		return "", false, err
	}
	defer func() { _ = rows.Close() }()
	for rows.Next() {
		if err := rows.Scan(&name, &isSharded, new(string), new(string)); err != nil {
			return "", false, err
		}
		if "`"+name+"`." == quoted {
			return name, isSharded, nil
		}
	}
	return "", false, rows.Err()
}

func schemaColumns(ctx context.Context, db *sql.DB, quoted string) ([]string, error) {
	rows, err := db.QueryContext(ctx, tables.In(quoted)("select * from {schema}idempotency_schema limit 1"))
	if err != nil {
		return nil, err
	}
	defer func() { _ = rows.Close() }()
	columns, err := rows.Columns()
	return columns, errors.Join(err, rows.Err())
}

// checkVSchema returns the vindex of claims.
func checkVSchema(ctx context.Context, db *sql.DB, quoted string) (ofClaims vindex, err error) {
	var mistakes []string
	for _, table := range []string{claimTable, "idempotency_produced_message", "idempotency_failure", "idempotency_schema", "idempotency_call"} {
		var v vindex
		err := db.QueryRowContext(ctx, "show vschema vindexes from "+quoted+table).Scan(&v.column, &v.name, &v.kind, &v.params, new(string))
		if err != nil && !isMissing(err) {
			return v, err
		}
		if table == claimTable {
			ofClaims = v
		}
		switch {
		case table == "idempotency_call":
			if v.column != "call_key" || v.kind != "xxhash" {
				mistakes = append(mistakes, table+" needs a vindex of type xxhash on call_key")
			}
		case v.column != "shard_key":
			mistakes = append(mistakes, table+" needs the vindex of your tables on shard_key")
		case strings.Contains(v.kind, "lookup"):
			mistakes = append(mistakes, table+" needs a vindex that is not a lookup")
		case v != ofClaims:
			mistakes = append(mistakes, table+" needs the same vindex as "+claimTable)
		}
	}
	if len(mistakes) > 0 {
		err = fmt.Errorf("%w: in the sharded keyspace %s, %s; apply the VSchema of docs/guides/vitess.md",
			idempotency.ErrSetup, withoutDot(quoted), strings.Join(mistakes, ", "))
	}
	return ofClaims, err
}
