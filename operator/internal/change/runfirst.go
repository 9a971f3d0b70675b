package change

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/watermill-idempotency/idempotency/operator/internal/backend"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
	"github.com/watermill-idempotency/idempotency/operator/internal/report"
	"github.com/watermill-idempotency/idempotency/parking"
)

var runFirstAction = Action{
	Question: "Run this event first, out of order?",
	Consequence: "A running instance will run this event next. If it succeeds, the other events follow in their " +
		"current order, even if they had run out of retries. If it fails, they wait behind it.",
	Button: "Run first",

	successText: "The event was moved to the front, and a retry was requested.",
	auditPhrase: "moved the event ahead of others with the same ordering key",
	ArgsHelp:    parkedEventArgs,

	kind:    kindParked,
	prepare: prepareRunFirst,
	apply:   applyRunFirst,
}

func prepareRunFirst(ctx context.Context, store backend.Reader, c *Change) error {
	if err := prepareParkedEvent(ctx, store, c); err != nil {
		return err
	}

	ahead, err := backend.QueryParking(store, func(table backend.ParkingTable) ([]report.ParkedEvent, error) {
		return report.ListParked(ctx, table, parking.Query{SameKeyAs: c.Parked.ID, Limit: report.MaxParked})
	})
	if err != nil {
		return err
	}
	count := "at least "
	if i := slices.IndexFunc(ahead, func(e report.ParkedEvent) bool { return e.ID == c.Parked.ID }); i >= 0 {
		ahead, count = ahead[:i], ""
	}
	if len(ahead) == 0 {
		return fmt.Errorf("%w: this event isn't waiting behind another; to run it now, use %s", ErrRefused, RetryName)
	}

	var names []string
	for _, e := range ahead {
		c.overtaken = append(c.overtaken, e.ID)
		names = append(names, report.EventName(e.EventID))
	}
	if len(names) > report.PerPage {
		names = append(names[:report.PerPage], "and more")
	}
	c.Caution = "This event will overtake " + count + display.Plural(len(ahead), "event") +
		" with the same ordering key: " + strings.Join(names, ", ") + "."

	c.warnOfFinalFailure("Any of these events may then fail for good. " + report.FinalConsequence)
	return nil
}

func applyRunFirst(ctx context.Context, store Store, c *Change) (bool, error) {
	err := internalTable(store).RunFirst(ctx, c.Parked.ID, c.overtaken[0])
	return err == nil, err
}
