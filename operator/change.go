package operator

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"maps"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/tables/audit"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
	"github.com/watermill-idempotency/idempotency/parking"
)

const (
	changeTimeout = 10 * time.Second
	// A group may have 100,000 events.
	groupTimeout = 10 * time.Minute
)

// errRefused means that the person has to do something else. With errChanged, they have to look again, and with errAnswer, to check
// the answer.
var (
	errRefused  = parked.ErrDeclined
	errChanged  = parked.ErrChanged
	errNothing  = fmt.Errorf("%w: there is nothing to change; somebody may have settled it before", errRefused)
	errAnswer   = fmt.Errorf("%w, because the answer", errRefused)
	errNoClaims = fmt.Errorf("%w: this store cannot write claims; give its wrapper the method Unwrap", errRefused)
	errAnswered = fmt.Errorf("%w: the call already has", errRefused)
)

// change is an action on an event, a call or a group, and what it would change.
type change struct {
	action
	Name string
	// Of and ID are the subscriber ID and the event ID, or the name and the operation key of a call.
	// ID may also be the number of a parked event, or a group. For an outbox, they are its name and the number of a message.
	Of, ID string

	// Answer is what the person has entered, for a call or a correction.
	Answer string
	// IsRefused says that the change was refused because of Answer.
	IsRefused bool
	// Caution is empty unless the person may have made a mistake.
	Caution string
	// mayBeMistyped is set for a pause or a skip whose IDs may not match any handler or event.
	mayBeMistyped bool

	// One of these is set. An interface would not help, because the template and the actions need the fields of each type.
	Record        *idempotency.Record
	Failure       *failure
	Call          *call
	Parked        *parkedEvent
	ParkedGroup   *parkedGroup
	FailedGroup   failureGroup
	Parking       *parking.Stats
	Skip          *skip
	OutboxMessage *outboxMessage
	isOfHandler   bool

	// Correction and key come with Parked. So does Skip if its event is parked.
	Correction *correction
	key        *keyEvents
	// pausedAt is when the pause began that the person ends.
	pausedAt time.Time

	// token stands for the events of the group that the person saw, and events counts those that were changed.
	token  string
	events int64
	// since is the database's time before a retry of many events.
	since int64
}

// newChange reads what a person has to see before they decide.
func newChange(ctx context.Context, s Store, name, of, id, answer string) (*change, error) {
	c := &change{action: actions[name], Name: name, Of: of, ID: id, Answer: answer}
	if isStorable(of) && isStorable(id) {
		if err := within(ctx, changeTimeout, func(ctx context.Context) error { return c.read(ctx, s, c) }); err != nil {
			return nil, err
		}
	}
	switch {
	case c.Record == nil && c.Failure == nil && c.Call == nil && c.Parked == nil && c.ParkedGroup == nil && len(c.FailedGroup) == 0 &&
		c.Parking == nil && c.Skip == nil && c.OutboxMessage == nil && !c.isOfHandler:
		return nil, errNothing
	case c.Failure != nil && c.Failure.IsOverflow():
		c.Question, c.Consequence = "Have you checked the dead-letter queue?", "This note is the page's only trace of the dropped events."
	case c.Correction != nil && c.Parked.EventID == "":
		c.Consequence = "This message has no event ID, so a correction helps only if the ID comes from the payload. Enter the ID that the producer meant. " +
			"Only this handler gets the new payload, after the events that have come since."
	case c.Skip != nil && c.Parked == nil:
		c.Consequence = "Every message with this event ID is dropped, even if its content differs. " + c.Consequence
	case parking.IsDiscarded(c.Record):
		c.Consequence = "The event was discarded or skipped, so the handler has written nothing for it. A call that it has made is not repeated. The next delivery runs the handler, after the events that have come since."
	case c.Call == nil:
	case c.Call.IsUnderWay:
		return nil, fmt.Errorf("%w: a consumer may be making this call at the moment; try again in a minute", errRefused)
	case c.Call.Answer != nil && !c.NeedsAnswer:
		return nil, fmt.Errorf("%w: the call has an answer, so it was executed; if the answer is wrong, replace it", errRefused)
	case c.Call.Answer != nil:
		c.Question = "Replace the answer to this call?"
		c.Consequence = "A handler may have used the old answer. If so, also correct what it wrote. " +
			"A new answer does not help an event that failed because its request differs from the saved one."
		c.Button = "Replace the answer"
	}
	return c, nil
}

// result returns the query of the page that shows what the change did.
func (c *change) result() url.Values {
	query := url.Values{"done": {c.Name}}
	if c.mayBeMistyped {
		query.Set("unverified", "1")
	}
	if c.Name == "retry" || c.Correction != nil && c.Parked.MayRetry() {
		query.Set("of", c.Parked.Name)
		query.Set("subscriber", c.Parked.SubscriberID)
		query.Set("parked", c.ID)
		query.Set("attempts", strconv.Itoa(c.Parked.Attempts))
	} else if c.since != 0 {
		query.Set("of", c.Of)
		query.Set("since", strconv.FormatInt(c.since, 10))
	}
	switch {
	case c.isForMany():
		query.Set("events", strconv.FormatInt(c.events, 10))
	case c.Failure != nil && c.Failure.IsOverflow():
		return nil
	case c.OutboxMessage != nil, c.isOfHandler:
		// The overview shows whether the outbox or the handler moves.
	case c.Call != nil:
		query.Set("event", c.Call.String())
	case c.Parked == nil:
		query.Set("event", c.ID)
	case c.Parked.EventID == "":
		query.Set("parked", c.ID)
	default:
		query.Set("event", c.Parked.EventID)
	}
	return query
}

// Seen identifies what the person sees.
func (c *change) Seen() string {
	var state string
	switch {
	case c.ParkedGroup != nil:
		return c.ParkedGroup.Token
	case len(c.FailedGroup) > 0:
		return c.FailedGroup.token()
	case c.key != nil:
		return c.key.token
	case c.isOfHandler:
		state = fmt.Sprint(c.pausedAt.UnixNano())
	case c.Record != nil:
		state = fmt.Sprint(c.Record.ClaimedAt.UnixNano())
	case c.Failure != nil:
		state = fmt.Sprint(c.Failure.FailedAt.UnixNano())
	case c.Call != nil:
		state = fmt.Sprint(c.Call.BegunAt.UnixNano(), c.Call.Attempts, string(c.Call.Answer))
	case c.Correction != nil:
		return digest(c.Correction.before)
	case c.Parked != nil:
		return c.Parked.digest()
	case c.OutboxMessage != nil:
		state = fmt.Sprint(c.OutboxMessage.Stamp)
	}
	return digest([]byte(state))
}

func digest(text []byte) string {
	sum := sha256.Sum256(text)
	return hex.EncodeToString(sum[:8])
}

// Fields says which fields the answer needs.
func (c *change) Fields() string {
	switch {
	case !c.NeedsAnswer:
		return ""
	case c.Call.Example == nil:
		return answerFields
	}
	return exampleFields
}

// IsJSON reports whether the answer is JSON in UTF-8, if there has to be one.
func (c *change) IsJSON() bool {
	return !c.NeedsAnswer || json.Valid([]byte(c.Answer)) && utf8.ValidString(c.Answer)
}

// Problem says what is wrong with the answer, or nothing.
func (c *change) Problem() string {
	switch {
	case !c.IsJSON():
		return cmp.Or(misencoded([]byte(c.Answer), nil), `is not JSON; enter the result of the call, for example {"id": "ch_1"}`)
	case !c.NeedsAnswer, c.Call.Example == nil:
		return ""
	}
	return difference([]byte(c.Answer), c.Call.Example)
}

// run applies a change that was just read. seen is what the person saw when they decided, or "" if they did not look. isSure says
// that they know of the problem with their answer.
func (c *change) run(ctx context.Context, s Store, user, seen string, isSure bool) error {
	timeout := changeTimeout
	if c.Skip != nil {
		timeout = c.Skip.maxWait
	}
	switch {
	case c.hasToken() && seen == "":
		return errChanged
	case c.hasToken() && !isSameGroup(seen, c.Seen()):
		return fmt.Errorf("%w: the token is not from this group or ordering key; look at it again", errRefused)
	case c.hasToken():
		c.token, timeout = seen, groupTimeout
	case c.kind == kindSubscriber:
		timeout = groupTimeout
	case !c.IsJSON():
		return fmt.Errorf("%w %s", errAnswer, c.Problem())
	case seen == "" && c.Call != nil && c.Call.Answer != nil:
		return fmt.Errorf("%w the answer %s; to replace it, confirm the question", errAnswered, display.Line(string(c.Call.Answer)))
	case seen != "" && seen != c.Seen():
		return errChanged
	case !isSure && c.Problem() != "":
		return fmt.Errorf("%w %s; correct it, or confirm the question", errAnswer, c.Problem())
	}
	ctx = audit.WithAuthor(ctx, newAuthor(ctx, s, user, c.Name))
	return within(ctx, timeout, func(ctx context.Context) error {
		changed, err := c.apply(ctx, s, c)
		if err == nil && !changed {
			err = errChanged
		}
		return err
	})
}

// isSameGroup reports whether two tokens differ only in their moment. A token has the form "name.moment.group".
func isSameGroup(token, other string) bool {
	a, b := strings.Split(token, "."), strings.Split(other, ".")
	return len(a) == len(b) && a[0] == b[0] && a[len(a)-1] == b[len(b)-1]
}

// difference says how the fields of an answer differ from those of an example. Both are JSON.
func difference(answer, example []byte) string {
	entered, expected := fields(answer), fields(example)
	var parts []string
	for _, part := range []struct {
		text          string
		names, others []string
	}{{"lacks ", expected, entered}, {"has ", entered, expected}} {
		names := slices.DeleteFunc(slices.Clone(part.names), func(name string) bool { return slices.Contains(part.others, name) })
		if len(names) > 0 {
			parts = append(parts, part.text+strings.Join(names, ", "))
		}
	}
	if parts == nil {
		return ""
	}
	return strings.Join(parts, " and ") + ", unlike other answers"
}

// fields returns the quoted names of the fields of a JSON object. Those of an object in it are like "card.brand".
func fields(text []byte) (names []string) {
	var list func(prefix string, value any)
	list = func(prefix string, value any) {
		// Values other than objects have no fields.
		object, _ := value.(map[string]any)
		for _, name := range slices.Sorted(maps.Keys(object)) {
			names = append(names, `"`+display.Line(prefix+name)+`"`)
			list(prefix+name+".", object[name])
		}
	}
	var value any
	// A text that is not JSON has no fields.
	_ = json.Unmarshal(text, &value)
	list("", value)
	return names
}
