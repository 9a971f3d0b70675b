package operator

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
	"github.com/watermill-idempotency/idempotency/parking"
)

const (
	// exportTimeout bounds each query of an export. The export as a whole has no deadline.
	exportTimeout = time.Minute

	// noRowLimit is the limit for a query that should return every row.
	noRowLimit = math.MaxInt32

	// anyGroup exports all of a handler's parked events, rather than one group.
	anyGroup = ""
)

// runExport prints a group's events and their complete messages as a JSON array, or all of the
// handler's parked events for [anyGroup]. After an error, the array is left unclosed, so that no
// program can mistake it for a complete backup.
func (c *cli) runExport(ctx context.Context, nameOrID, groupID string) error {
	e := &exporter{
		store:      c.store,
		out:        c.out,
		nameOrID:   nameOrID,
		groupID:    groupID,
		noPayloads: c.flags.noPayloads,
	}

	err := e.writeEvents(ctx)
	if err != nil && !e.isCompleteDespite(err) {
		if isParkingForbidden(err) {
			return fmt.Errorf("the list is incomplete: %w", err)
		}
		return fmt.Errorf("the list is incomplete; run the command again: %w", err)
	}

	if !e.isEmpty() {
		_, err := fmt.Fprintln(c.out, "\n]")
		return err
	}

	if _, err := fmt.Fprintln(c.out, "[]"); err != nil {
		return err
	}
	return withTimeout(ctx, exportTimeout, func(ctx context.Context) error {
		return checkSubscriberExists(ctx, c.store, nameOrID)
	})
}

// exporter streams the elements of an export, keeping only one message in memory at a time. It
// opens the JSON array with the first element, and leaves closing it to [cli.runExport].
type exporter struct {
	store      Store
	out        io.Writer
	nameOrID   string
	groupID    string
	noPayloads bool

	// wroteFailed and wroteParked say which kinds of events have been written so far. A failed
	// write counts too.
	wroteFailed bool
	wroteParked bool
}

func (e *exporter) writeEvents(ctx context.Context) error {
	if err := withTimeout(ctx, exportTimeout, e.writeFailures); err != nil {
		return err
	}
	return e.writeAllParked(ctx)
}

// writeFailures writes as many failed events as it can, and returns the first error. Every failure
// has a group, so it writes none for [anyGroup].
func (e *exporter) writeFailures(ctx context.Context) error {
	group, firstErr := findFailureGroup(ctx, e.store, e.nameOrID, e.groupID, noRowLimit)

	for _, event := range group {
		err := e.writeEntry(entryJSON{Kind: "failed", Failed: &event})
		e.wroteFailed = true
		if firstErr == nil {
			firstErr = err
		}
	}
	return firstErr
}

func (e *exporter) writeAllParked(ctx context.Context) error {
	table, err := parking.TableOf(e.store)
	if err != nil {
		return err
	}

	// A query for an empty name would match every handler's events.
	if e.nameOrID == "" {
		return nil
	}

	name, err := queryWithTimeout(ctx, exportTimeout, func(ctx context.Context) (string, error) {
		return resolveParkingName(ctx, table, e.nameOrID)
	})
	if err != nil {
		return err
	}

	query := parking.Query{Name: name, Group: e.groupID, Limit: maxParked}
	for {
		// If a query fails after returning some rows, the next one resumes behind them, so only the
		// error of an empty page is returned.
		events, err := queryWithTimeout(ctx, exportTimeout, func(ctx context.Context) ([]parkedEvent, error) {
			return listParked(ctx, table, query)
		})
		if len(events) == 0 {
			return err
		}

		for _, event := range events {
			if err := e.writeParkedEvent(ctx, table, event); err != nil {
				return err
			}
			query.After = event.ID
		}
	}
}

// writeParkedEvent takes a copy of the event, so that its message can be freed once it's written.
func (e *exporter) writeParkedEvent(ctx context.Context, table *parking.Table, event parkedEvent) error {
	if !e.noPayloads {
		err := withTimeout(ctx, exportTimeout, func(ctx context.Context) error {
			return event.loadContent(ctx, table, math.MaxInt)
		})
		if err != nil {
			return err
		}
		if event.Content == nil {
			// The event has been processed or discarded since it was listed.
			return nil
		}
	}

	err := e.writeEntry(entryJSON{Kind: "parked", Parked: &event})
	e.wroteParked = true
	return err
}

func (e *exporter) writeEntry(entry entryJSON) error {
	text, err := json.MarshalIndent(entry, "  ", "  ")
	if err != nil {
		return err
	}

	separator := ","
	if e.isEmpty() {
		separator = "["
	}
	_, err = fmt.Fprintf(e.out, "%s\n  %s", separator, display.EscapeJSON(text))
	return err
}

func (e *exporter) isEmpty() bool {
	return !e.wroteFailed && !e.wroteParked
}

// isCompleteDespite reports whether err only shows that the service doesn't use parking, in
// which case the export is complete.
func (e *exporter) isCompleteDespite(err error) bool {
	if e.wroteParked {
		return false
	}

	// MySQL also denies access to tables that don't exist, so a service without parking gets this
	// error too. Such a service is recognized by its groups consisting of failed events.
	if errors.Is(err, parked.ErrMissingOrNoAccess) && e.wroteFailed {
		return true
	}
	return errors.Is(err, errors.ErrUnsupported) && !isParkingForbidden(err)
}
