// Package stores hands out the parts of a store. Packages postgres and sqlstore both get theirs from [Open], so a service can change
// from one to the other.
package stores

import (
	"cmp"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"log/slog"
	"regexp"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/database/conns"
	"github.com/watermill-idempotency/idempotency/internal/database/handlertx"
	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/audit"
	"github.com/watermill-idempotency/idempotency/internal/tables/claims"
	"github.com/watermill-idempotency/idempotency/internal/tables/failurelog"
	"github.com/watermill-idempotency/idempotency/internal/tables/ledger"
	"github.com/watermill-idempotency/idempotency/internal/tables/migrations"
	"github.com/watermill-idempotency/idempotency/internal/tables/outboxes"
	"github.com/watermill-idempotency/idempotency/internal/tables/parkedevents"
	"github.com/watermill-idempotency/idempotency/internal/tables/queries"
	"github.com/watermill-idempotency/idempotency/internal/tables/search"
)

// Parts are the subjects of one store, all on the same tables.
type Parts struct {
	Tables   *tables.Tables
	Levels   *handlertx.Levels
	Claims   *claims.Table
	Calls    *ledger.Table
	Failures *failurelog.Table
	Outboxes *outboxes.Tables
	Queries  *queries.Queries
	Audit    *audit.Table
	Parked   *parkedevents.Table
	Search   *search.Searcher
}

// Open finds the tables. Its errors wrap [idempotency.ErrSetup] if claims could not be written or would get lost. limit is that
// of the pool.
func Open(ctx context.Context, d tables.Dialect, access tables.Access, config tables.Config, limit conns.Limit) (p Parts, err error) {
	named, err := config.NamedLevels()
	if err != nil {
		return p, err
	}
	err = access(func(db *sql.DB) error {
		t, version, err := migrations.Inspect(ctx, d, db, config)
		if err != nil {
			return err
		}
		t.Access, t.Identity = access, cmp.Or(t.Identity, fmt.Sprintf("pool %p", limit))
		if t.IsEmbedded() {
			t.Writers = limit
		}
		if p, err = newParts(t, version, limit); err != nil {
			return err
		}

		conn, err := db.Conn(ctx)
		if err != nil {
			return err
		}
		defer func() { _ = conn.Close() }()
		if err := p.Claims.Rehearse(ctx, t.On(conn), config.ForOperators); err != nil || t.IsEmbedded() || t.On(conn).IsVitess() {
			return err
		}
		return warnIfUnfamiliar(ctx, conn, config.Log())
	})
	if err == nil {
		p.Levels, err = p.Claims.Levels(ctx, named)
	}
	return p, err
}

func newParts(t *tables.Tables, version int, limit conns.Limit) (Parts, error) {
	p := Parts{Tables: t, Outboxes: outboxes.New(t)}
	var errs [7]error
	p.Claims, errs[0] = claims.New(t)
	p.Calls, errs[1] = ledger.New(t)
	p.Failures, errs[2] = failurelog.New(t, version)
	p.Audit, errs[3] = audit.New(t)
	p.Queries, errs[4] = queries.New(t, p.Claims, p.Failures, p.Audit)
	p.Parked, errs[5] = parkedevents.New(t, p.Audit, limit)
	p.Search, errs[6] = search.New(t)
	return p, errors.Join(errs[:]...)
}

// Operator joins the parts that operators use. The result is also an [idempotency.FailureLog], so the operator page lists failed
// events if it gets only this field of a store.
func (p Parts) Operator() idempotency.Operator {
	type others struct {
		*ledger.Table
		idempotency.FailureLog
		idempotency.OutboxLister
	}
	if p.Tables.Sharding != nil {
		return struct {
			queries.Sharded
			others
		}{queries.Sharded{Queries: p.Queries}, others{p.Calls, p.Failures, p.Outboxes}}
	}
	return struct {
		*queries.Queries
		others
	}{p.Queries, others{p.Calls, p.Failures, p.Outboxes}}
}

func warnIfUnfamiliar(ctx context.Context, conn *sql.Conn, log *slog.Logger) error {
	var version string
	err := conn.QueryRowContext(ctx, "select version()").Scan(&version)
	if err == nil && !familiar.MatchString(version) {
		log.WarnContext(ctx, "idempotency: database server was never tested with this library; run the tests of docs/versions.md on it", "version", version)
	}
	return err
}

// familiar matches the versions of PostgreSQL, MariaDB and MySQL, but not those of servers that only speak their language.
var familiar = regexp.MustCompile(`^PostgreSQL (1[3-9]|[2-9]\d)(\.\d+|beta\d+|rc\d+|devel)? |MariaDB|^([89]|\d\d)\.\d+\.\d+(-\d\S*|(-google|-azure|-commercial|(-u\d+)?-cloud)?(-log)?)$`)
