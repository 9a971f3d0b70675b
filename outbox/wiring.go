package outbox

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"sync"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/handlerctx"
	"github.com/watermill-idempotency/idempotency/internal/core/logs"
)

// place distinguishes tables of the same name. It may change with a restart or a failover of the server.
type place struct {
	server string
	// On MySQL, the database is part of the table's name instead.
	database string
}

// running has the calls of Forward in this process. Its checks only log, because two publishers may lead to the same broker, and
// another process may forward a table.
var running struct {
	sync.Mutex
	forwarders []*forwarder
}

// register adds f to the running forwarders, and logs if one of them sends the same table to another publisher.
func (f *forwarder) register() (unregister func()) {
	running.Lock()
	hasRival := slices.ContainsFunc(running.forwarders, func(other *forwarder) bool {
		isSamePublisher := reflect.ValueOf(f.to).Comparable() && other.to == f.to
		return other.table == f.table && other.isAt(*f.place.Load()) && !isSamePublisher
	})
	running.forwarders = append(running.forwarders, f)
	running.Unlock()
	if hasRival {
		f.logger.Error(logs.Mistake(logs.OutboxPublishers, "idempotency: outbox has two publishers, and each gets some of its messages; give each an outbox with WithName"),
			fmt.Errorf("%w: table %s is forwarded twice", idempotency.ErrSetup, f.table), nil)
	}
	return func() {
		running.Lock()
		defer running.Unlock()
		running.forwarders = slices.DeleteFunc(running.forwarders, func(other *forwarder) bool { return other == f })
	}
}

// forwarderOf returns the forwarder that this process has for the table at p, or nil. If there are several, only one can get the lease,
// and the outbox's own is preferred.
func (o *Outbox) forwarderOf(p place) (found *forwarder) {
	running.Lock()
	defer running.Unlock()
	for _, f := range running.forwarders {
		switch {
		case f.table != o.table:
		case f.isAt(p) && f.Outbox == o:
			return f
		// A failover changes the place, but outboxes that began at the same one still share their table.
		case f.isAt(p), found == nil && f.home == o.home:
			found = f
		}
	}
	return found
}

func (o *Outbox) isAt(p place) bool { return *o.place.Load() == p }

// checkPlace logs once if messages were stored in another database that this process does not forward.
func (o *Outbox) checkPlace(ctx context.Context, p place) {
	if o.isAt(p) {
		return
	}
	if _, isChecked := o.checked.LoadOrStore(p, true); isChecked {
		return
	}
	logger := o.logger
	if handler := handlerctx.From(ctx); handler != nil {
		logger = handler.Logger.With(handler.Fields())
	}
	// The caller may hold the last connection of the pool.
	go func() {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(outsideHandler(ctx)), time.Minute)
		defer cancel()
		if isCovered, err := o.isCovered(ctx, p); !isCovered {
			logs.To(logger).ErrorContext(ctx, logs.Mistake(logs.OutboxDatabase, "idempotency: outbox stored messages in another database; start a Publisher on that database"),
				"table", o.table, "database", p.database, "server", p.server, "err", err)
		}
	}()
}

// isCovered reports whether p is the place of this outbox or of one that is being forwarded. The error covers the outboxes that
// it could not ask.
func (o *Outbox) isCovered(ctx context.Context, p place) (_ bool, err error) {
	boxes := []*Outbox{o}
	running.Lock()
	for _, f := range running.forwarders {
		if f.table == o.table && f.place.Load().database == p.database {
			boxes = append(boxes, f.Outbox)
		}
	}
	running.Unlock()
	for _, box := range boxes {
		err = errors.Join(err, box.inTx(ctx, func(conn *sql.Conn) error { return box.locate(ctx, conn) }))
		if box.isAt(p) {
			return true, nil
		}
	}
	return false, err
}

// locate notes where a transaction of the outbox's own pool is.
func (o *Outbox) locate(ctx context.Context, on querier) error {
	p, err := o.dialect.locate(ctx, on)
	if err == nil {
		o.place.Store(&p)
	}
	return err
}
