package pauses

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/core/event"
	"github.com/watermill-idempotency/idempotency/internal/core/pause"
	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// Statements holds the SQL for one dialect, except for the statements that change triggers.
type Statements struct {
	// insert and remove take the subscriber ID and event ID of a pause's row.
	insert string
	remove string

	// list returns the subscriber ID and time of the rows from subscriber ID $1 up to $3 whose event
	// ID is $2.
	list string

	// triggers returns the name of each trigger on the claims table, and whether it's enabled.
	triggers string
}

// dialect covers the parts of a pause that differ between databases.
//
// Every trigger lets duplicates through, so that a delivery can find out during a pause
// whether a COMMIT without a response went through.
type dialect interface {
	statements(fill tables.Filler) Statements

	// triggersArgs returns the arguments for [Statements.triggers].
	triggersArgs() []any

	// createTriggers and dropTriggers wait for open claims. If that holds up other claims, they fail
	// with a lock timeout after about lockWait.
	createTriggers(ctx context.Context, pauses []Pause, lockWait time.Duration) error
	dropTriggers(ctx context.Context, names []string, lockWait time.Duration) error

	// dropByHand returns SQL for an operator. It limits the wait for the table's lock, or every
	// handler could be stuck behind it for as long as a backup runs.
	dropByHand(name string) string
}

// These make up the error with which a trigger refuses a claim. They're stored in the triggers, so
// they must not change.
const (
	// refusalState is in the class "object not in prerequisite state". PostgreSQL leaves subclasses
	// that start with I to others.
	refusalState = "55I01"

	// refusalNumber is outside the ranges of MySQL's and MariaDB's own errors. Old drivers report
	// only the number.
	refusalNumber = 55101

	refusalText = "the handler is paused; see idempotency status"
)

// WrapRefusal takes an error from inserting a claim, and returns [pause.ErrRefused] in its place if
// a pause refused the claim. It returns other errors unchanged.
func WrapRefusal(err error) error {
	if err == nil {
		return nil
	}

	// SQLite has one code for every trigger's errors.
	number, _ := drivers.MySQLCode(err)
	isRefusal := number == refusalNumber || sqlstate.Of(err) == refusalState ||
		(drivers.SQLiteCode(err) != 0 && strings.Contains(err.Error(), refusalText))
	if isRefusal {
		return pause.ErrRefused
	}
	return err
}

// isOrdinary is an SQL condition that's true unless the new claim comes from a replay, a discard or
// a skip, which operators need during a pause.
var isOrdinary = fmt.Sprintf("new.topic <> '%s' and substr(new.topic, 1, %d) <> '%s'",
	pause.ReplayTopic, len(event.DiscardedPrefix), event.DiscardedPrefix)
