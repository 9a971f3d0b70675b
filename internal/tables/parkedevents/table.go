package parkedevents

import (
	"sync"
	"sync/atomic"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/database/conns"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/audit"
)

const (
	// maxMessageBytes limits the size of a parked message, since storing or reading one keeps
	// several copies of it in memory.
	maxMessageBytes = 128 << 20

	// maxTextBytes limits the length of a stored error, and of the topics and ordering keys that
	// [Table.List] returns.
	maxTextBytes = 4096
)

// Table gives access to a store's parked events. Parking is optional, so the underlying tables may
// not exist. It's safe for concurrent use.
type Table struct {
	Statements

	tables       *tables.Tables
	audit        *audit.Table
	dialect      dialect
	placeholders tables.Placeholders

	// eventLimit limits how many of the pool's connections events can use at once. Transactions
	// that wait for a claim count against it too, or they could take the last connection from the
	// handler that holds the claim.
	eventLimit conns.Limit

	// coordinators maps each name to its [coordinator].
	coordinators sync.Map

	// foundEmptyAt is when the last full poll ran, or nil if it found any events.
	foundEmptyAt atomic.Pointer[time.Time]

	// secondConnFailedAt is when [Table.queryOnSecondConn] last failed to get a connection.
	secondConnFailedAt atomic.Pointer[time.Time]
}

var _ parked.Table = (*Table)(nil)

// New returns the parked events of a store. eventLimit is the limit that the store applies to the
// transactions of its events.
func New(t *tables.Tables, auditLog *audit.Table, eventLimit conns.Limit) (*Table, error) {
	d := tables.Choose[dialect](t.Dialect, postgreSQL{}, mySQL{}, sqlite{})

	placeholders := d.placeholders()
	placeholders["gate"] = d.gateCondition("?", "?")
	placeholders["gateOfPair"] = d.gateCondition("asked_line", "asked_event")

	statements, err := buildStatements(t, placeholders)
	if err != nil {
		return nil, err
	}

	return &Table{
		Statements:   statements,
		tables:       t,
		audit:        auditLog,
		dialect:      d,
		placeholders: placeholders,
		eventLimit:   eventLimit,
	}, nil
}

// Pool implements [parked.Table].
func (t *Table) Pool() parked.Pool {
	return parked.Pool{ID: t.eventLimit, Size: cap(t.eventLimit)}
}

// expand fills in the placeholders, parameter numbers and schema of a statement that isn't one of
// the prebuilt [Statements].
func (t *Table) expand(statement string) string {
	fillSchema := tables.In(t.tables.Schema)
	return fillSchema(tables.Numbered(t.placeholders.Expand(statement)))
}

func (t *Table) isPostgreSQL() bool {
	return t.tables.Dialect == tables.PostgreSQL{}
}
