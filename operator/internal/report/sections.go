package report

import (
	"context"
	"errors"
	"slices"
	"strings"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/operator/internal/backend"
)

// SectionTimeout bounds the queries for one section of the overview or a lookup.
const SectionTimeout = 3 * time.Second

// ExportTimeout bounds each query of an export. The export as a whole has no deadline.
const ExportTimeout = time.Minute

// sectionReader reads the data for one request, a section at a time.
//
// The web UI and CLI are needed most during an incident, when a table may be locked or a shard may
// be down. Each section therefore has its own timeout, and a failure doesn't end the request. The
// reader collects the errors, so that they can be shown next to whatever could be read.
//
// A sectionReader isn't safe for concurrent use.
type sectionReader struct {
	store backend.Reader

	missing MissingSections

	// lastParkingErr is the result of the latest query on the parking tables. It includes
	// permission errors, which [readParkingSection] doesn't add to missing. A missing privilege
	// fails query after query, so it's kept here for [sectionReader.reportForbiddenParking] to
	// report once.
	lastParkingErr error
}

// readSection returns the result of query, even if it's partial, and reports a failure to r under
// the section's name.
func readSection[T any](
	ctx context.Context, r *sectionReader, section string, query func(ctx context.Context) (T, error),
) T {
	value, err := backend.QueryWithTimeout(ctx, SectionTimeout, query)
	if err != nil {
		r.reportMissing(section, err)
	}
	return value
}

// readParkingSection is [readSection] for a query on the parking tables. It isn't a failure if
// those tables don't exist or the role may not read them.
func readParkingSection[T any](
	ctx context.Context, r *sectionReader, section string,
	query func(ctx context.Context, table backend.ParkingTable) (T, error),
) T {
	return readSection(ctx, r, section, func(ctx context.Context) (T, error) {
		return backend.QueryParking(r.store, func(table backend.ParkingTable) (T, error) {
			value, err := query(ctx, table)
			r.lastParkingErr = err
			return value, err
		})
	})
}

func (r *sectionReader) reportMissing(section string, err error) {
	r.missing = append(r.missing, missingSection{name: section, err: err})
}

// reportForbiddenParking reports parked events as missing if their tables exist but the role may
// not read them. Call it after the last parking section, so that the user is told once rather than
// for every query.
func (r *sectionReader) reportForbiddenParking() {
	if errors.Is(r.lastParkingErr, parked.ErrNoAccess) {
		r.reportMissing("parked events", parked.ErrNoAccess)
	}
}

// missingSection is a section that couldn't be read, and the reason.
type missingSection struct {
	name string
	err  error
}

func (m missingSection) String() string {
	return m.name + ": " + m.err.Error()
}

// MissingSections lists the sections that couldn't be read.
type MissingSections []missingSection

// Reasons returns a line for each distinct cause, because one outage fails every section.
func (m MissingSections) Reasons() []string {
	var causes []string
	byCause := make(map[string]MissingSections)
	for _, section := range m {
		// The cause is the innermost error. Where errors are joined, as for several shards or
		// addresses, it's that of the last one.
		chain := drivers.Causes(section.err)
		cause := chain[len(chain)-1].Error()
		if byCause[cause] == nil {
			causes = append(causes, cause)
		}
		byCause[cause] = append(byCause[cause], section)
	}

	var lines []string
	for _, cause := range causes {
		lines = append(lines, byCause[cause].describeTogether())
	}
	return lines
}

// FirstError stands for all of the errors if they have one cause.
func (m MissingSections) FirstError() string {
	return m[0].err.Error()
}

func (m MissingSections) describeTogether() string {
	var others []string
	for _, section := range m[1:] {
		// A section with several queries fails once for each.
		if section.name != m[0].name && !slices.Contains(others, section.name) {
			others = append(others, section.name)
		}
	}

	if len(others) == 0 {
		return m[0].String()
	}
	return m[0].String() + " (also missing: " + strings.Join(others, ", ") + ")"
}
