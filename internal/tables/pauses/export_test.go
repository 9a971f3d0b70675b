package pauses

import (
	"context"
	"time"
)

// SimulateOverlappingEvents makes every wait for the table's lock fail unless it outlasts an event.
func (t *Table) SimulateOverlappingEvents(eventTime time.Duration) {
	t.dialect = busyDialect{t.dialect, eventTime}
}

type busyDialect struct {
	dialect
	eventTime time.Duration
}

func (d busyDialect) createTriggers(ctx context.Context, pauses []Pause, lockWait time.Duration) error {
	if lockWait < d.eventTime {
		return ErrBusy
	}
	return d.dialect.createTriggers(ctx, pauses, lockWait)
}
