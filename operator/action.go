package operator

import (
	"context"
	"fmt"
	"slices"

	"github.com/watermill-idempotency/idempotency/operator/internal/display"
)

// An action's name is its CLI command and the web UI's "do" parameter, and is stored in the audit
// log.
const (
	correctName            = "correct"
	discardUnpublishedName = "discard"
	discardGroupName       = "discard-group"
	discardKeyName         = "discard-key"
	discardOutboxName      = "discard-outbox"
	discardParkedName      = "discard-parked"
	dismissName            = "dismiss"
	dismissGroupName       = "dismiss-group"
	executedName           = "executed"
	forgetName             = "forget"
	notExecutedName        = "not-executed"
	pauseName              = "pause"
	resumeName             = "resume"
	retryName              = "retry"
	retryAllName           = "retry-all"
	retryGroupName         = "retry-group"
	skipName               = "skip"
)

// actions maps each action's name to its definition.
var actions = map[string]action{
	correctName:            correctAction,
	discardUnpublishedName: discardUnpublishedAction,
	discardGroupName:       discardGroupAction,
	discardKeyName:         discardKeyAction,
	discardOutboxName:      discardOutboxAction,
	discardParkedName:      discardParkedAction,
	dismissName:            dismissAction,
	dismissGroupName:       dismissGroupAction,
	executedName:           executedAction,
	forgetName:             forgetAction,
	notExecutedName:        notExecutedAction,
	pauseName:              pauseAction,
	resumeName:             resumeAction,
	retryName:              retryAction,
	retryAllName:           retryAllAction,
	retryGroupName:         retryGroupAction,
	skipName:               skipAction,
}

// action defines one kind of [change]: how to present it, how to load its target, and how to apply
// it.
type action struct {
	// Question, Consequence and Button make up the confirmation prompt.
	Question    string
	Consequence string
	Button      string

	// NeedsAnswer is true if the user has to enter a call's response.
	NeedsAnswer bool

	// IsDestructive is true if the action drops messages for good.
	IsDestructive bool

	// successText is shown after the change. For a bulk action, it's a format string whose %s is
	// a count such as "3 events".
	successText string

	// auditPhrase follows the user's name when an audit record is displayed.
	auditPhrase string

	// argsHelp completes the sentence "This command takes ...".
	argsHelp string

	// groupAction names the action that the CLI tries instead if the ID matches no single event.
	groupAction string

	// undo is set for actions that succeed even if their IDs are mistyped.
	undo *undoHint

	kind targetKind

	// prepare loads the change's target. If there is none, it returns
	// [errNothingToChange]. It may also reword the prompt, add a caution, or refuse with an error
	// that wraps [errRefused].
	prepare func(ctx context.Context, store reader, c *change) error

	apply applyFunc
}

// applyFunc makes a prepared change. It returns false if there was nothing left to change.
type applyFunc func(ctx context.Context, store Store, c *change) (changed bool, err error)

// undoHint tells the user how to take back a change whose IDs may be mistyped.
type undoHint struct {
	// notice replaces the action's successText, which would promise an effect.
	notice string

	// command and button name the opposite action in the CLI and the web UI.
	command string
	button  string
}

// targetKind says what an action changes, and so what the ID in a request means.
type targetKind uint8

const (
	kindEvent     targetKind = iota // An event, by its event ID.
	kindParked                      // A parked event, by its number.
	kindGroup                       // An error group, by its ID.
	kindKey                         // A parked event, by its number, and the events waiting behind it.
	kindAllParked                   // All of a handler's parked events. There is no ID.
	kindHandler                     // The handler itself. There is no ID.
	kindCall                        // A call, by its operation key.
	kindOutbox                      // A message in an outbox, by its number.
)

// These values of argsHelp are shared by several actions.
const (
	parkedOrGroupArgs = "a subscriber ID and a parked event's ID, number or group"
	parkedEventArgs   = "a subscriber ID and a parked event's ID or number"
	parkedGroupArgs   = "a subscriber ID and the ID of a group of parked events"
	callArgs          = "a call's name and operation key"
)

func (a action) needsID() bool {
	return a.kind != kindAllParked && a.kind != kindHandler
}

// ownerIsHandler reports whether [changeRequest.Owner] is a subscriber ID for this action, rather
// than the name of a call or an outbox.
func (a action) ownerIsHandler() bool {
	handlerKinds := []targetKind{kindEvent, kindParked, kindGroup, kindKey, kindAllParked, kindHandler}
	return slices.Contains(handlerKinds, a.kind)
}

// usesToken reports whether the action changes a set of events that can grow, and so needs a token
// to limit it to those that the user saw.
func (a action) usesToken() bool {
	return a.kind == kindGroup || a.kind == kindKey
}

// isBulk reports whether the action can change more than one event.
func (a action) isBulk() bool {
	return a.usesToken() || a.kind == kindAllParked
}

// successNotice says what the action did. Only bulk actions mention the number of events.
func (a action) successNotice(events int64) string {
	if a.isBulk() {
		return fmt.Sprintf(a.successText, display.Plural(events, "event"))
	}
	return a.successText
}

// idLabels names the IDs that the action takes.
func (a action) idLabels() []string {
	switch a.kind {
	case kindHandler, kindAllParked:
		return []string{"subscriber ID"}
	case kindGroup:
		return []string{"subscriber ID", "group"}
	case kindOutbox:
		return []string{"outbox name", "message number"}
	case kindCall:
		return []string{"call name", "operation key"}
	case kindEvent, kindParked, kindKey:
		return []string{"subscriber ID", "event ID"}
	}
	return nil
}
