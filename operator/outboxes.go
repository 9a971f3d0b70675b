package operator

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/tables/audit"
	"github.com/watermill-idempotency/idempotency/internal/tables/outboxes"
	"github.com/watermill-idempotency/idempotency/internal/tables/stores"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
)

// outboxPatience is how long a message may wait in an outbox before it needs a person. The alert has the same limit.
const outboxPatience = 5 * time.Minute

// outbox is a table of package outbox. With package shards, its name is SHARD/TABLE.
type outbox struct {
	idempotency.OutboxStats
	// First is nil if the outbox is empty. It has no payload and no metadata.
	First *outboxMessage `json:",omitempty"`
}

// IsStuck reports whether the outbox needs a person.
func (o outbox) IsStuck() bool { return o.Messages > 0 && time.Since(o.Oldest) >= outboxPatience }

// Count marks a number of messages that is an estimate.
func (o outbox) Count() string {
	if o.Messages > outboxes.MaxCounted {
		return "~" + display.Plural(o.Messages, "message")
	}
	return display.Plural(o.Messages, "message")
}

type outboxMessage struct {
	Outbox string
	outboxes.Message
	db    stores.Database
	table string
}

// ID returns what a lookup finds the message by after a discard.
func (m outboxMessage) ID() string { return cmp.Or(m.EventID, m.UUID) }

func outboxPrefix(db stores.Database) string {
	if db.Shard == "" {
		return ""
	}
	return db.Shard + "/"
}

// readOutboxes does not count a missing privilege as an error, because the command has always worked for such a role.
func (s *status) readOutboxes(ctx context.Context, store Store) {
	var isClosed atomic.Bool
	s.read(ctx, "outboxes", func(ctx context.Context) (err error) {
		s.Outboxes, err = stores.Gather(ctx, store, "", func(ctx context.Context, db stores.Database) ([]outbox, error) {
			all, err := db.Outboxes.List(ctx)
			if errors.Is(err, outboxes.ErrClosed) {
				isClosed.Store(true)
				err = nil
			}
			list, firstErr := withFirstMessages(ctx, db, all)
			return list, errors.Join(err, firstErr)
		})
		return err
	})
	s.HasClosedOutbox = isClosed.Load()
}

func withFirstMessages(ctx context.Context, db stores.Database, all []idempotency.OutboxStats) (_ []outbox, err error) {
	list := make([]outbox, len(all))
	for i, stats := range all {
		list[i].OutboxStats, list[i].Name = stats, outboxPrefix(db)+stats.Name
		if stats.Messages > 0 {
			first, firstErr := readOutboxMessage(ctx, db, stats.Name, 0, 0)
			list[i].First, err = first, errors.Join(err, firstErr)
		}
	}
	return list, err
}

// StuckOutboxes returns the outboxes that need a person.
func (s *status) StuckOutboxes() []outbox {
	return slices.DeleteFunc(slices.Clone(s.Outboxes), func(o outbox) bool { return !o.IsStuck() })
}

func readOutboxMessage(ctx context.Context, db stores.Database, table string, number int64, payloadBytes int) (*outboxMessage, error) {
	m, err := db.Outboxes.Message(ctx, table, number, payloadBytes)
	if m == nil {
		return nil, err
	}
	return &outboxMessage{Outbox: outboxPrefix(db) + table, Message: *m, db: db, table: table}, err
}

// findOutboxMessage returns the first message if number is empty.
func findOutboxMessage(ctx context.Context, s Store, name, number string, payloadBytes int) (*outboxMessage, error) {
	if number != "" && parseNumber(number) <= 0 {
		return nil, nil
	}
	found, err := stores.Gather(ctx, s, "", func(ctx context.Context, db stores.Database) ([]*outboxMessage, error) {
		table, isHere := strings.CutPrefix(name, outboxPrefix(db))
		if !isHere {
			return nil, nil
		}
		m, err := readOutboxMessage(ctx, db, table, parseNumber(number), payloadBytes)
		return []*outboxMessage{m}, err
	})
	// Another shard may be down.
	if m := cmp.Or(found...); m != nil {
		return m, nil
	}
	return nil, err
}

// outbox finds a message that waits in an outbox.
func (by finder) outbox(ctx context.Context, name, number string) *found {
	f := &found{finder: by, Text: name, Open: &status{page: 1}, ifEmpty: "No outbox has this name and such a message. It may have been published or discarded."}
	f.Open.read(ctx, "the outbox", func(ctx context.Context) (err error) {
		f.OutboxMessage, err = findOutboxMessage(ctx, by.store, name, number, by.payloadBytes)
		return err
	})
	return f
}

// readOutboxChange needs a number, because the first message may be another one by now.
func readOutboxChange(ctx context.Context, s Store, c *change) (err error) {
	if c.ID != "" {
		c.OutboxMessage, err = findOutboxMessage(ctx, s, c.Of, c.ID, 0)
	}
	return err
}

func discardFromOutbox(ctx context.Context, _ Store, c *change) (bool, error) {
	m := c.OutboxMessage
	existed, err := m.db.Outboxes.Discard(ctx, m.table, m.Number, m.Stamp)
	if existed && err == nil {
		recordIn(ctx, m.db, audit.Subject{EventID: m.ID(), Position: fmt.Sprintf("%s, number %d, for topic %s", m.Outbox, m.Number, m.Topic)})
	}
	return existed, err
}
