package change

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/tables/audit"
	"github.com/watermill-idempotency/idempotency/operator/internal/backend"
	"github.com/watermill-idempotency/idempotency/operator/internal/report"
)

// bookmarkTimeout is short because a change can go ahead without the audit log.
const bookmarkTimeout = time.Second

// Bookmark is where a handler's audit log ended when a user was offered a change. It lets any
// instance see whether the user has made that change since, which the target's version doesn't
// always show: a retried event may be parked again just as it was. The zero value finds nothing.
type Bookmark struct {
	isValid      bool
	SubscriberID string

	// EventID is the subject of the change's audit record. If it's empty, any subject counts.
	EventID string

	// End is the time of the newest record, so that no instance's clock matters.
	End time.Time
}

// Bookmark returns the bookmark for a prepared change.
func (c *Change) Bookmark(ctx context.Context) Bookmark {
	switch {
	case c.ParkedGroup != nil, c.Parking != nil:
		return ParkingBookmark(ctx, c.reader, c.Owner)
	case c.Parked != nil:
		return readBookmark(ctx, c.reader, c.Parked.SubscriberID, c.Parked.EventID)
	case c.Call != nil:
		return readBookmark(ctx, c.reader, "", c.Call.String())
	case c.OutboxMessage != nil:
		return readBookmark(ctx, c.reader, "", c.OutboxMessage.ID())
	case c.kind == kindEvent:
		return readBookmark(ctx, c.reader, c.Owner, c.ID)
	default:
		return readBookmark(ctx, c.reader, c.Owner, "")
	}
}

// IsForOtherGroup reports whether the user's changes since the bookmark have left out c's group. A
// record doesn't name its group, but a change to this one would have covered its first event.
func (b Bookmark) IsForOtherGroup(ctx context.Context, user string, c *Change) bool {
	switch {
	case len(c.FailedGroup) > 0:
		b.EventID = c.FailedGroup[0].EventID
	case c.ParkedGroup != nil:
		first, _ := backend.QueryParking(c.reader, func(table backend.ParkingTable) (*report.ParkedEvent, error) {
			return report.FindParked(ctx, table, c.ParkedGroup.First)
		})
		if first != nil {
			b.EventID = first.EventID
		}
	}
	return b.EventID != "" && b.FindChange(ctx, c.reader, user, c.ActionName) == nil
}

// ParkingBookmark returns the bookmark for a change to any of the events under a parking name.
func ParkingBookmark(ctx context.Context, store backend.Reader, name string) Bookmark {
	ctx, cancel := context.WithTimeout(ctx, bookmarkTimeout)
	defer cancel()

	// The audit log goes by subscriber ID, which only the parked events link to the parking name.
	totals, _ := backend.QueryParking(store, func(table backend.ParkingTable) ([]parked.Totals, error) {
		return table.Totals(ctx)
	})
	i := slices.IndexFunc(totals, func(t parked.Totals) bool { return t.Name == name })
	if i < 0 {
		return Bookmark{}
	}
	return readBookmark(ctx, store, totals[i].SubscriberID, "")
}

func readBookmark(ctx context.Context, store backend.Reader, subscriberID, eventID string) Bookmark {
	ctx, cancel := context.WithTimeout(ctx, bookmarkTimeout)
	defer cancel()

	newest, err := report.ListChanges(ctx, store, subscriberID, time.Time{}, 1)
	b := Bookmark{isValid: err == nil, SubscriberID: subscriberID, EventID: eventID}
	if len(newest) > 0 {
		b.End = newest[0].ChangedAt
	}
	return b
}

// bookmarkFormat quotes the IDs, because browsers alter the line breaks in a form's values.
const bookmarkFormat = "%d %q %q"

// String returns the text for [ParseBookmark].
func (b Bookmark) String() string {
	if !b.isValid {
		return ""
	}
	return fmt.Sprintf(bookmarkFormat, b.End.UnixMicro(), b.SubscriberID, b.EventID)
}

// ParseBookmark returns the zero value if text is malformed.
func ParseBookmark(text string) Bookmark {
	var b Bookmark
	var micros int64
	if _, err := fmt.Sscanf(text, bookmarkFormat, &micros, &b.SubscriberID, &b.EventID); err != nil {
		return Bookmark{}
	}

	b.isValid, b.End = true, time.UnixMicro(micros)
	return b
}

// FindChange returns the record of an action that user has taken since the bookmark, or nil. The
// audit log is best effort, so errors are ignored.
func (b Bookmark) FindChange(ctx context.Context, store backend.Reader, user, actionName string) *audit.Change {
	if !b.isValid {
		return nil
	}

	ctx, cancel := context.WithTimeout(ctx, bookmarkTimeout)
	defer cancel()

	records, _ := report.ListChanges(ctx, store, b.SubscriberID, b.End, report.MaxItems)
	for _, record := range records {
		isSameSubject := b.EventID == "" || record.EventID == b.EventID
		if record.ChangedAt.After(b.End) && record.User == user && record.Action == actionName && isSameSubject {
			return &record
		}
	}
	return nil
}
