package operator

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"
	"unicode/utf8"

	"github.com/watermill-idempotency/idempotency/internal/core/fault"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/tables/stores"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
	"github.com/watermill-idempotency/idempotency/parking"
)

const (
	// maxParked is the most groups or events that the table returns.
	maxParked = 1000
	// maxDetailed bounds the parked messages that one page shows in full.
	maxDetailed = 5
)

// onParking runs do if the store has a table of parked events.
func onParking(s Store, do func(table *parking.Table) error) error {
	table, err := parking.TableOf(s)
	if err == nil {
		err = do(table)
	}
	if errors.Is(err, errors.ErrUnsupported) {
		return nil
	}
	return err
}

// isClosed reports whether there may be parked events that the role cannot see.
func isClosed(err error) bool {
	return errors.Is(err, parked.ErrClosed) || errors.Is(err, parked.ErrDenied)
}

// innerTable has the methods that package parking does not export. The store must have a table of parked events.
func innerTable(s Store) parked.Table {
	store, _ := stores.Find[parked.Store](s)
	return store.ParkingTable()
}

// readParked reads one part from the table of parked events.
func (s *status) readParked(ctx context.Context, store Store, what string, do func(ctx context.Context, table *parking.Table) error) {
	s.read(ctx, what, func(ctx context.Context) error {
		return onParking(store, func(table *parking.Table) error {
			s.parkingErr = do(ctx, table)
			return s.parkingErr
		})
	})
}

// missClosedParking says once that the role cannot see parked events.
func (s *status) missClosedParking() {
	if errors.Is(s.parkingErr, parked.ErrClosed) {
		s.miss("parked events", parked.ErrClosed)
	}
}

// parkingDoubt is not a warning, because services without parking also get it.
func (s *status) parkingDoubt() string {
	if errors.Is(s.parkingErr, parked.ErrDenied) {
		return " This database user cannot see parked events; if you use parking, grant access to its tables."
	}
	return ""
}

// readParking asks for the numbers and the groups at once, because each query reads all parked events.
func (s *status) readParking(ctx context.Context, store Store) {
	groups := &status{page: s.page}
	var reading sync.WaitGroup
	reading.Go(func() { groups.readParkedGroups(ctx, store) })
	s.readParkingStats(ctx, store)
	reading.Wait()
	s.ParkedGroups, s.Missing = groups.ParkedGroups, append(s.Missing, groups.Missing...)
}

func (s *status) readParkingStats(ctx context.Context, store Store) {
	s.readParked(ctx, store, "the number of parked events", func(ctx context.Context, table *parking.Table) (err error) {
		s.Parking, err = table.Stats(ctx)
		return err
	})
}

func (s *status) readParkedGroups(ctx context.Context, store Store) {
	s.readParked(ctx, store, "parked events", func(ctx context.Context, table *parking.Table) error {
		groups, err := table.Groups(ctx, maxParked)
		for _, g := range groups {
			s.ParkedGroups = append(s.ParkedGroups, newParkedGroup(g))
		}
		shown := s.ShownParkedGroups()
		for i := 0; i < len(shown) && err == nil; i++ {
			if shown[i].Events == 1 {
				shown[i].Only, err = findParked(ctx, table, shown[i].First)
			}
		}
		return err
	})
}

// readParkedEvents reads a few events more than the page needs, which shows whether another page follows.
func (s *status) readParkedEvents(ctx context.Context, store Store, q parking.Query) {
	s.readParked(ctx, store, "parked events", func(ctx context.Context, table *parking.Table) (err error) {
		q.Limit = min(s.page*perPage+maxDetailed+1, maxParked)
		s.parkedEvents, err = listParked(ctx, table, q)
		return err
	})
}

// Warnings names the subscribers whose parked events do not move, or keep others out.
func (s *status) Warnings() (warnings []string) {
	for _, p := range s.Parking {
		if !p.IsServed && p.Events > 0 {
			warnings = append(warnings, fmt.Sprintf("No running subscriber serves %s, which has %s. Start the service, unless it is stopped for a repair. "+
				"If its subscriber ID has changed, restore that with WithSubscriberIDs. With a parking.Lot, restore the name that you pass to it.",
				display.Line(p.Name), display.Plural(p.Events, "parked event")))
		}
		if p.IsFull {
			warnings = append(warnings, "Parking was full for "+display.Line(p.Name)+" within the last minute, or a message was too large for it. Messages that cannot be parked are held, and block those behind them at the broker. "+
				"If this warning stays, fix and retry the parked events, or raise the limit that the log names. "+
				"If nobody needs a flood with one ordering key, copy it with the command export, and delete it with discard-key.")
		}
	}
	return warnings
}

// InManyGroups returns the subscribers whose parked events cannot be retried as one group.
func (s *status) InManyGroups() []parking.Stats {
	return slices.DeleteFunc(slices.Clone(s.Parking), func(p parking.Stats) bool {
		first := p.Events - p.Behind
		return first < 2 || len(s.ParkedGroups) == 0 || slices.ContainsFunc(s.ParkedGroups, func(g parkedGroup) bool { return g.Name == p.Name && g.Events >= first })
	})
}

// countParked returns the number of parked events, and how many things about them need a person.
func (s *status) countParked() (all, open int) {
	for _, p := range s.Parking {
		all += int(p.Events)
		switch {
		case !p.IsServed:
			open += int(p.Events)
		case p.IsFull:
			open += max(int(p.Stuck), 1)
		default:
			open += int(p.Stuck)
		}
	}
	return all, open
}

type parkedGroup struct {
	parking.Group
	// Only is set in the overview if the group has one event.
	Only *parkedEvent `json:"-"`
	// Errors is empty in the overview.
	Errors parked.Errors `json:"-"`
}

func newParkedGroup(g parking.Group) parkedGroup {
	g.Error = fault.ForOperators(g.Error)
	return parkedGroup{Group: g}
}

func findParkedGroup(ctx context.Context, s Store, table *parking.Table, subscriber, id string) (*parkedGroup, error) {
	name, err := nameOf(ctx, table, subscriber)
	if err != nil {
		return nil, err
	}
	groups, err := table.Groups(ctx, maxParked)
	i := slices.IndexFunc(groups, func(g parking.Group) bool { return g.Name == name && g.ID == id })
	if i < 0 {
		return nil, err
	}
	g := newParkedGroup(groups[i])
	g.Errors, err = innerTable(s).Errors(ctx, g.Token, perPage)
	for i, e := range g.Errors.Commonest {
		g.Errors.Commonest[i].Error = cmp.Or(fault.ForOperators(e.Error), "No error yet")
	}
	return &g, err
}

// IsConflict reports whether the events were refused because others have their IDs.
func (g parkedGroup) IsConflict() bool { return fault.IsConflict(g.Error) }

var waitsFor = map[parking.State]string{
	parking.Stuck:       "waiting for you",
	parking.Unavailable: "waiting for a service",
	parking.Retrying:    "waiting for a retry",
	parking.Behind:      "waiting in line",
}

// Label says what the events wait for.
func (g parkedGroup) Label() string {
	var parts []string
	add := func(n int64, state parking.State) {
		if n == g.Events {
			parts = append(parts, waitsFor[state])
		} else if n > 0 {
			parts = append(parts, display.Amount(n)+" "+waitsFor[state])
		}
	}
	add(g.Stuck, parking.Stuck)
	add(g.Unavailable, parking.Unavailable)
	add(g.Events-g.Stuck-g.Unavailable, parking.Retrying)
	return strings.Join(parts, ", ")
}

// parkedEvent has only its Event in lists.
type parkedEvent struct {
	parking.Event
	// Call is the ID of the call that caused the failure, or "".
	Call string `json:",omitempty"`
	// Content is nil if payloads are hidden.
	Content *parking.Content `json:",omitempty"`
	// BinaryKey and BinaryMetadata repeat the values that are not UTF-8, because JSON changes those in a string.
	BinaryKey      []byte            `json:",omitempty"`
	BinaryMetadata map[string][]byte `json:",omitempty"`
	// Ahead is the first event of the ordering key, if that is another one. Next has the first events behind this one.
	Ahead *parkedEvent  `json:",omitempty"`
	Next  []parkedEvent `json:",omitempty"`

	// callAdvice says what to do about Call. It is empty in lists.
	callAdvice string
}

func listParked(ctx context.Context, table *parking.Table, q parking.Query) ([]parkedEvent, error) {
	events, err := table.List(ctx, q)
	list := make([]parkedEvent, len(events))
	for i, e := range events {
		e.Error = fault.ForOperators(e.Error)
		list[i].Event = e
	}
	return list, err
}

func findParked(ctx context.Context, table *parking.Table, id int64) (*parkedEvent, error) {
	events, err := listParked(ctx, table, parking.Query{ID: id, Limit: 1})
	// An ID of 0 matches all events.
	if len(events) == 0 || events[0].ID != id {
		return nil, err
	}
	return &events[0], err
}

// readDetails reads the line of the event's ordering key, and up to payloadBytes of its message.
func (e *parkedEvent) readDetails(ctx context.Context, table *parking.Table, payloadBytes int) (err error) {
	if e.State == parking.Behind {
		line, err := listParked(ctx, table, parking.Query{SameKeyAs: e.ID, Limit: 1})
		if err != nil {
			return err
		}
		if len(line) > 0 && line[0].ID != e.ID {
			e.Ahead = &line[0]
		}
	}
	if e.Behind > 0 {
		e.Next, err = listParked(ctx, table, parking.Query{SameKeyAs: e.ID, After: e.ID, Limit: perPage})
	}
	if err == nil && payloadBytes > 0 {
		err = e.readContent(ctx, table, payloadBytes)
	}
	return err
}

func (e *parkedEvent) readContent(ctx context.Context, table *parking.Table, payloadBytes int) (err error) {
	if e.Content, err = table.Content(ctx, e.ID, payloadBytes); e.Content == nil {
		return err
	}
	if !utf8.ValidString(e.Key) {
		e.BinaryKey = []byte(e.Key)
	}
	e.BinaryMetadata = make(map[string][]byte)
	for name, value := range e.Content.Metadata {
		if !utf8.ValidString(value) {
			e.BinaryMetadata[name] = []byte(value)
		}
	}
	return nil
}

// Label says what the event waits for.
func (e parkedEvent) Label() string { return waitsFor[e.State] }

// IsStuck reports whether the event waits for a person.
func (e parkedEvent) IsStuck() bool { return e.State == parking.Stuck }

// MayRetry reports whether a retry would keep the events of its ordering key in order.
func (e parkedEvent) MayRetry() bool { return e.State != parking.Behind }

// MayCorrect reports whether the page offers a correction. The table decides, because only it knows of all claims.
func (e parkedEvent) MayCorrect() bool {
	// An earlier correction may have given the message its event ID.
	isCorrected := e.Content != nil && e.Content.Correction != nil
	return (!e.IsAside || e.EventID == "" || isCorrected) && !fault.IsHalfDone(e.Error)
}

// IsConflict reports whether the event was refused because another one has its ID.
func (e parkedEvent) IsConflict() bool { return e.IsAside && fault.IsConflict(e.Error) }

// digest identifies the message. After a failover, its number may belong to another one.
func (e parkedEvent) digest() string { return digest(fmt.Append(nil, e.ID, e.ParkedAt.UnixNano())) }

func (e parkedEvent) isOf(subscriber string) bool {
	return e.Name == subscriber || e.SubscriberID == subscriber
}

func (e parkedEvent) isDue() bool {
	return e.IsRunning || e.State == parking.Retrying && time.Until(e.DueAt) < time.Second
}

// Advice says how the event goes on.
func (e parkedEvent) Advice() string {
	switch {
	case e.isDue():
		return "This event is parked, and its retry is due or running."
	case e.State == parking.Behind:
		return "This event is parked behind an earlier one with the same ordering key. It runs when that one is processed or discarded."
	case e.State == parking.Unavailable:
		return "This event is parked because another service is unavailable. It is retried until that service is back."
	// Retries can fix the other errors of a call, but an uncertain call fails until somebody settles it.
	case e.State == parking.Retrying && e.callAdvice != "" && fault.IsUncertain(e.Error):
		return "This event is parked until its next retry at " + display.ExactTime(e.DueAt) + ". " + e.callAdvice
	case e.State == parking.Retrying:
		return "This event is parked until its next retry at " + display.ExactTime(e.DueAt) + "."
	case fault.IsHalfDone(e.Error):
		return "The handler committed the claim and only a part of its work for this event, so a retry would skip it. " +
			"Either complete the writes and discard the event, or undo them, choose Process again and retry it."
	case e.callAdvice != "":
		return "This event is parked and waits for you. " + e.callAdvice + " Then retry the event."
	case e.IsConflict():
		return parkedConflict(e.Error)
	case e.IsAside:
		return "This event was refused and is parked. It does not block later events. " +
			"A new event ID reaches every handler of the topic, so publish it with one only if it has had no effect in any of them. Discard this one only when its work is done, or if nobody needs it."
	}
	return "This event is parked and waits for you. Fix the cause of the error, then retry it. " +
		"If its payload is wrong, let the handler tolerate that, or correct the event. Do not send it again with a new event ID, because the other handlers would run twice."
}
