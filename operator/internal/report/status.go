// Package report reads what the web UI and the CLI show, along with the advice that goes with it.
// It can't write, because it only has a [backend.Reader].
//
// [ReadStatus] builds the overview, and a [Finder] looks up particular events, calls and groups.
//
// The web UI's templates use these types' fields and methods by name. The CLI encodes some of the
// types as JSON, so exporting a field can change the output that scripts read.
package report

import (
	"context"
	"errors"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/operator/internal/backend"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
	"github.com/watermill-idempotency/idempotency/parking"
)

// databaseNameTimeout is short because the name is read last, when the user may already have waited
// for an unresponsive database.
const databaseNameTimeout = time.Second

// Status is the overview: what needs attention, and what each handler has done recently. It's the
// web UI's front page and the output of the status command.
type Status struct {
	Lists

	Subscribers []Subscriber

	// WithoutClaims has the subscriber IDs that only appear in failed or parked events.
	WithoutClaims []string

	// FlowError says why the check for quiet handlers failed, and RateError does the same for unusual
	// numbers of failures. They're kept out of Missing, which decides the status command's exit code.
	FlowError string
	RateError string

	// IsUnreachable is true if the sections are missing because the database doesn't respond at all.
	IsUnreachable bool

	// Failed has the events in failureGroups, newest first.
	Failed []Failure

	// These have the same meaning as in [problemSet].
	HasForbiddenOutbox bool
	hasFailureLog      bool
	isTruncated        bool

	// isParkingDenied is true if MySQL denied access to the parking tables, which it does whether
	// or not they exist.
	isParkingDenied bool
}

// ReadStatus reads the overview for a page, counting from 1. It doesn't fail: any errors are part
// of the result.
func ReadStatus(ctx context.Context, store backend.Reader, page int) *Status {
	r := &sectionReader{store: store}

	problems := r.readProblems(ctx, page)
	diagnoseOutboxes(ctx, store.Privacy, problems.outboxes)

	summary := r.readParkingSummary(ctx, page)
	problems.addAwaitedCalls(summary.groups)
	failed := problems.standaloneFailures()

	handlers := r.readHandlers(ctx)

	s := &Status{
		Replays:            handlers.replays,
		Pauses:             handlers.pauses,
		LeftoverTriggers:   handlers.triggers,
		Outboxes:           problems.outboxes,
		ParkingStats:       summary.stats,
		Dropped:            problems.dropped,
		Missing:            r.missing,
		page:               page,
		UncertainCalls:     problems.uncertainCalls,
		failureGroups:      groupFailures(failed),
		Unpublished:        problems.unpublished,
		SetAside:           problems.setAside,
		ParkedGroups:       summary.groups,
		Subscribers:        handlers.subscribers,
		FlowError:          handlers.flowError,
		Failed:             failed,
		HasForbiddenOutbox: problems.hasForbiddenOutbox,
		hasFailureLog:      problems.hasFailureLog,
		isTruncated:        problems.isTruncated,
		isParkingDenied:    summary.isDenied,
	}

	// If any shard has responded, there's no need to wait for the others again.
	hasResponded := handlers.isComplete || len(handlers.subscribers) > 0
	s.IsUnreachable = !hasResponded && store.IsUnreachable(ctx, SectionTimeout)

	// Without the claims of every shard, a handler could seem to have none, and ordinary failures
	// could look like a flood.
	if handlers.isComplete {
		s.WithoutClaims = s.findWithoutClaims(ctx, store, slices.Concat(problems.failed, problems.dropped))

		err := backend.WithTimeout(ctx, SectionTimeout, func(ctx context.Context) error {
			return s.loadFailureRates(ctx, store, summary)
		})
		if err != nil {
			s.RateError = err.Error()
		}
	}
	return s
}

// loadFailureRates finds the handlers whose events are failing in unusual numbers.
func (s *Status) loadFailureRates(ctx context.Context, store backend.Reader, parkedEvents parkingSummary) error {
	var err error
	s.backlogs, err = parkedEvents.findBacklogs(ctx, store, s.Pauses)
	if err != nil {
		return err
	}

	// Every user must see the same floods, and it takes the whole errors to find their bounds.
	unrestricted := store
	unrestricted.Privacy = backend.Privacy{}
	final, err := summarizeFinalFailures(ctx, unrestricted, s.Subscribers)

	hideFinalErrors(store.Privacy, final.latest)
	for i, flood := range final.floods {
		final.floods[i].Error = visibleError(store.Privacy, flood.Error)
	}

	s.FinalFailures = final.latest
	s.Floods = final.floods
	return err
}

// parkingSummary is the part of the overview that comes from the parking tables.
type parkingSummary struct {
	stats    []parking.Stats
	groups   []ParkedGroup
	isDenied bool
}

// readParkingSummary runs its two queries concurrently, because each of them scans all parked
// events.
func (r *sectionReader) readParkingSummary(ctx context.Context, page int) parkingSummary {
	// A sectionReader isn't safe for concurrent use, so the goroutine gets its own.
	var (
		groupReader = &sectionReader{store: r.store}
		groups      []ParkedGroup
		wg          sync.WaitGroup
	)
	wg.Go(func() {
		groups = readParkingSection(ctx, groupReader, "parked events",
			func(ctx context.Context, table backend.ParkingTable) ([]ParkedGroup, error) {
				return listParkedGroups(ctx, table, page)
			})
	})
	stats := r.readParkingStats(ctx)
	wg.Wait()

	r.missing = append(r.missing, groupReader.missing...)
	r.reportForbiddenParking()

	return parkingSummary{
		stats:    stats,
		groups:   groups,
		isDenied: errors.Is(r.lastParkingErr, parked.ErrMissingOrNoAccess),
	}
}

func (r *sectionReader) readParkingStats(ctx context.Context) []parking.Stats {
	return readParkingSection(ctx, r, "the number of parked events",
		func(ctx context.Context, table backend.ParkingTable) ([]parking.Stats, error) {
			return table.Stats(ctx)
		})
}

// ReadDatabaseName returns the name of the store's database, or a list of names if the store is
// sharded. The name is empty for a custom store, and incomplete after an error.
func ReadDatabaseName(ctx context.Context, store backend.Reader) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, databaseNameTimeout)
	defer cancel()

	readName := func(ctx context.Context, db backend.Database) ([]string, error) {
		name, err := db.Queries.Name(ctx)
		if db.Shard != "" {
			name = db.Shard + ": " + name
		}
		return []string{name}, err
	}
	names, err := backend.Gather(ctx, store, backend.AllShards, readName)
	return display.Truncate(strings.Join(names, "; "), display.MaxSummary), err
}
