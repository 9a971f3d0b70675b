package operator

import (
	"context"
	"errors"
	"strings"
	"sync"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
	"github.com/watermill-idempotency/idempotency/parking"
)

// databaseNameTimeout is short because the name is read last, when the user may already have waited
// for an unresponsive database.
const databaseNameTimeout = time.Second

// status is the overview: what needs attention, and what each handler has done recently. It's the
// web UI's front page and the output of the status command.
type status struct {
	lists

	Subscribers []subscriber

	// FlowError says why the check for quiet handlers failed, and RateError does the same for unusual
	// numbers of failures. They're kept out of Missing, which decides the status command's exit code.
	FlowError string
	RateError string

	// IsUnreachable is true if the sections are missing because the database doesn't respond at all.
	IsUnreachable bool

	// failed has the events in failureGroups, newest first.
	failed []failure

	// These have the same meaning as in [problemSet].
	hasForbiddenOutbox bool
	hasFailureLog      bool
	isTruncated        bool

	// isParkingDenied is true if MySQL denied access to the parking tables, which it does whether
	// or not they exist.
	isParkingDenied bool
}

// readStatus reads the overview for a page, counting from 1. It doesn't fail: any errors are part
// of the result.
func readStatus(ctx context.Context, store reader, page int) *status {
	r := &sectionReader{store: store}

	problems := r.readProblems(ctx, page)
	diagnoseOutboxes(ctx, problems.outboxes)
	failed := problems.standaloneFailures()

	summary := r.readParkingSummary(ctx, page)
	handlers := r.readHandlers(ctx)

	s := &status{
		lists: lists{
			Pauses:         handlers.pauses,
			Outboxes:       problems.outboxes,
			parkingStats:   summary.stats,
			Dropped:        problems.dropped,
			Missing:        r.missing,
			page:           page,
			uncertainCalls: problems.uncertainCalls,
			failureGroups:  groupFailures(failed),
			unpublished:    problems.unpublished,
			parkedGroups:   summary.groups,
		},
		Subscribers:        handlers.subscribers,
		FlowError:          handlers.flowError,
		failed:             failed,
		hasForbiddenOutbox: problems.hasForbiddenOutbox,
		hasFailureLog:      problems.hasFailureLog,
		isTruncated:        problems.isTruncated,
		isParkingDenied:    summary.isDenied,
	}

	// If any shard has responded, there's no need to wait for the others again.
	hasResponded := handlers.isComplete || len(handlers.subscribers) > 0
	s.IsUnreachable = !hasResponded && store.IsUnreachable(ctx, sectionTimeout)

	// Without the claims of every shard, ordinary failures could look like a flood.
	if handlers.isComplete {
		err := withTimeout(ctx, sectionTimeout, func(ctx context.Context) error {
			return s.loadFailureRates(ctx, store, summary)
		})
		if err != nil {
			s.RateError = err.Error()
		}
	}
	return s
}

// loadFailureRates finds the handlers whose events are failing in unusual numbers.
func (s *status) loadFailureRates(ctx context.Context, store reader, parkedEvents parkingSummary) error {
	var err error
	s.backlogs, err = parkedEvents.findBacklogs(ctx, store, s.Pauses)
	if err != nil {
		return err
	}

	final, err := summarizeFinalFailures(ctx, store, s.Subscribers)
	s.FinalFailures = final.latest
	s.Floods = final.floods
	return err
}

// parkingSummary is the part of the overview that comes from the parking tables.
type parkingSummary struct {
	stats    []parking.Stats
	groups   []parkedGroup
	isDenied bool
}

// readParkingSummary runs its two queries concurrently, because each of them scans all parked
// events.
func (r *sectionReader) readParkingSummary(ctx context.Context, page int) parkingSummary {
	// A sectionReader isn't safe for concurrent use, so the goroutine gets its own.
	var (
		groupReader = &sectionReader{store: r.store}
		groups      []parkedGroup
		wg          sync.WaitGroup
	)
	wg.Go(func() {
		groups = readParkingSection(ctx, groupReader, "parked events",
			func(ctx context.Context, table parkingTable) ([]parkedGroup, error) {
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
		func(ctx context.Context, table parkingTable) ([]parking.Stats, error) {
			return table.Stats(ctx)
		})
}

// readDatabaseName returns the name of the store's database, or a list of names if the store is
// sharded. The name is empty for a custom store, and incomplete after an error.
func readDatabaseName(ctx context.Context, store reader) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, databaseNameTimeout)
	defer cancel()

	names, err := gather(ctx, store, allShards, func(ctx context.Context, db database) ([]string, error) {
		name, err := db.Queries.Name(ctx)
		if db.Shard != "" {
			name = db.Shard + ": " + name
		}
		return []string{name}, err
	})
	return display.Truncate(strings.Join(names, "; "), display.MaxSummary), err
}
