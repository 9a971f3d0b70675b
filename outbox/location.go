package outbox

import (
	"context"
	"database/sql"
	"errors"
	"time"

	"github.com/ThreeDotsLabs/watermill"

	"github.com/watermill-idempotency/idempotency/internal/core/handlerctx"
	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
	"github.com/watermill-idempotency/idempotency/internal/logs"
	"github.com/watermill-idempotency/idempotency/internal/wait"
	"github.com/watermill-idempotency/idempotency/outbox/internal/dialect"
)

// locationCheckTimeout limits the background check that checkLocation starts.
const locationCheckTimeout = time.Minute

// locationRetryInterval is how long that check waits after a temporary database failure.
const locationRetryInterval = time.Second

// checkLocation logs an error if messages were stored in another database that this process doesn't
// forward. It checks each location once, and only logs because another process may forward that
// table.
func (o *Outbox) checkLocation(ctx context.Context, loc dialect.Location) {
	if o.isAt(loc) {
		return
	}

	_, alreadyChecked := o.checkedLocations.LoadOrStore(loc, struct{}{})
	if alreadyChecked {
		return
	}

	logger := o.logger
	if handler := handlerctx.From(ctx); handler != nil {
		logger = handler.Logger.With(handler.Fields())
	}

	// The check needs a connection, and the caller may be holding the pool's last one.
	go o.logIfUnknownLocation(ctx, loc, logger)
}

// logIfUnknownLocation is the background part of checkLocation. It may outlive the call to Publish
// by up to locationCheckTimeout.
func (o *Outbox) logIfUnknownLocation(ctx context.Context, loc dialect.Location, logger watermill.LoggerAdapter) {
	ctx = context.WithoutCancel(outsideHandler(ctx))
	ctx, cancel := context.WithTimeout(ctx, locationCheckTimeout)
	defer cancel()

	isKnown, err := o.isKnownLocation(ctx, loc)

	// A restart or failover changes the location and also breaks the pool's connections, so a failed
	// refresh is no evidence of a mistake.
	for sqlstate.IsTemporary(err) {
		wait.Sleep(ctx, locationRetryInterval)
		if ctx.Err() != nil {
			const text = "idempotency: outbox can't check which database its messages were stored in; " +
				"it will try again with the next message"
			o.checkedLocations.Delete(loc)
			logs.To(logger).WarnContext(ctx, text,
				"table", o.table, "database", loc.Database, "server", loc.Server, "err", err)
			return
		}
		isKnown, err = o.isKnownLocation(ctx, loc)
	}
	if isKnown {
		return
	}

	text := logs.RecordMistake(logs.OutboxDatabase,
		"idempotency: outbox stored messages in another database, which this process isn't forwarding from; "+
			"the messages won't be sent unless you start a Publisher on that database, in this process or another")
	logs.To(logger).ErrorContext(ctx, text,
		"table", o.table, "database", loc.Database, "server", loc.Server, "err", err)
}

// isKnownLocation reports whether loc belongs to this outbox or to one that this process is
// forwarding. It refreshes each outbox's location first, in case there has been a failover. If none
// matches, it also returns the errors of any refreshes that failed.
func (o *Outbox) isKnownLocation(ctx context.Context, loc dialect.Location) (bool, error) {
	candidates := append([]*Outbox{o}, runningForwarders.outboxesIn(loc.Database, o.table)...)

	var refreshErrs error
	for _, candidate := range candidates {
		err := candidate.dialect.Transact(ctx, func(conn *sql.Conn) error {
			return candidate.refreshLocation(ctx, conn)
		})
		refreshErrs = errors.Join(refreshErrs, err)

		if candidate.isAt(loc) {
			return true, nil
		}
	}
	return false, refreshErrs
}

// refreshLocation updates the outbox's location. q must come from the outbox's own pool.
func (o *Outbox) refreshLocation(ctx context.Context, q dialect.Querier) error {
	loc, err := o.dialect.Locate(ctx, q)
	if err != nil {
		return err
	}

	o.location.Store(&loc)
	return nil
}

func (o *Outbox) isAt(loc dialect.Location) bool {
	return *o.location.Load() == loc
}
