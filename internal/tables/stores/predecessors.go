package stores

import (
	"context"
	"database/sql"
	"errors"
	"slices"

	"github.com/watermill-idempotency/idempotency/internal/tables/migrations"
)

// FindPredecessors says where the claims of a subscriber ID may be if the store has none. It returns the other IDs with recent claims of
// the topic, and the other schemas that have claims of the same ID. With an error, it returns what it has found until then.
func FindPredecessors(ctx context.Context, store Source, subscriberID, topic string) (ids, schemas []string, err error) {
	hasClaims, err := Gather(ctx, store, "", func(ctx context.Context, db Database) ([]bool, error) {
		found, err := db.Claims.HasAny(ctx, db.Tables.Schema, subscriberID)
		return []bool{found}, err
	})
	if err != nil || slices.Contains(hasClaims, true) {
		return nil, nil, err
	}
	ids, idsErr := Gather(ctx, store, "", func(ctx context.Context, db Database) ([]string, error) { return db.Search.Subscribers(ctx, topic) })
	schemas, err = Gather(ctx, store, "", func(ctx context.Context, db Database) ([]string, error) { return db.otherSchemasOf(ctx, subscriberID) })
	// Several shards may give the same answer.
	slices.Sort(ids)
	slices.Sort(schemas)
	return slices.Compact(ids), slices.Compact(schemas), errors.Join(idsErr, err)
}

func (p Parts) otherSchemasOf(ctx context.Context, subscriberID string) (schemas []string, err error) {
	var others []string
	err = p.Tables.Access(func(db *sql.DB) error {
		others, err = migrations.OtherSchemas(ctx, p.Tables.Dialect, db, p.Tables.Schema)
		return err
	})
	for _, other := range others {
		// One schema that cannot be read must not hide the next.
		found, readErr := p.Claims.HasAny(ctx, other+".", subscriberID)
		if err = errors.Join(err, readErr); found {
			schemas = append(schemas, other)
		}
		if len(schemas) == migrations.MaxNamedSchemas || ctx.Err() != nil {
			break
		}
	}
	return schemas, err
}
