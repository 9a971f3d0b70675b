// Package rerun connects package replay to the middleware. A replay runs the service's own router
// with a [Session] in its context. The router then joins no consumer group and starts no background
// job, and one handler gets the events that the replay sends it.
package rerun

import (
	"context"
	"errors"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/contract"
	"github.com/watermill-idempotency/idempotency/internal/core/event"
)

// ErrStopped marks an error with which the replay itself, rather than the handler, ends a delivery.
var ErrStopped = errors.New("stopped by the replay")

// Session is one run of the replay command. The router fills in the last two fields while it starts.
type Session struct {
	SubscriberID string

	// History is nil if the handler's subscriber has to provide it.
	History contract.History

	// Handlers has the handlers with SubscriberID, and SubscriberIDs has the IDs of all of them.
	Handlers      []*Handler
	SubscriberIDs []string
}

// Handler is the handler that a session replays.
type Handler struct {
	Topic  string
	Events *event.Reader

	// History is nil if neither the session nor the subscriber has one.
	History contract.History

	// Receive turns a message from History into the one that the router would get from the
	// subscriber. It returns nil if a wrapper around the subscriber drops the message.
	Receive func(msg *message.Message) *message.Message

	// Deliver gives the router a message that's based on one from Receive.
	Deliver func(msg *message.Message)
}

// Event is the replay's side of one delivery.
type Event interface {
	// Handle wraps each run of the handler. tx is the event's transaction, as handlers see it.
	Handle(ctx context.Context, tx any, handle func() error) error

	// Respond returns the saved response of a call, or nil if the call may be made. isSame compares
	// two requests.
	Respond(ctx context.Context, name, key string, request []byte, isSame func(a, b []byte) bool) ([]byte, error)

	// MayFail reports whether the handler's OnFinalFailure callbacks may close the event.
	MayFail() bool

	// DropMessages records that the handler has published or returned messages. It's safe for
	// concurrent use.
	DropMessages()

	// End reports the delivery's result. Its outcome is Failed without an error if the
	// OnFinalFailure callbacks have committed.
	End(eventID string, outcome event.Outcome, err error)
}

type sessionKey struct{}

// WithSession returns the context to run the router with.
func WithSession(ctx context.Context, s *Session) context.Context {
	return context.WithValue(ctx, sessionKey{}, s)
}

// SessionFrom returns the session in a subscription's context, or nil outside a replay.
func SessionFrom(ctx context.Context) *Session {
	s, _ := ctx.Value(sessionKey{}).(*Session)
	return s
}

// WithEvent returns the context for a replayed message.
func WithEvent(ctx context.Context, e Event) context.Context {
	return context.WithValue(ctx, contract.ReplayKey{}, e)
}

// From returns the event in a message's context, or nil outside a replay.
func From(ctx context.Context) Event {
	e, _ := ctx.Value(contract.ReplayKey{}).(Event)
	return e
}

// DropMessages reports whether messages come from a replayed event, and so must not be published.
func DropMessages(messages []*message.Message) bool {
	for _, msg := range messages {
		if e := From(msg.Context()); e != nil {
			e.DropMessages()
			return true
		}
	}
	return false
}
