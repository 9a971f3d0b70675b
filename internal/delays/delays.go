// Package delays interprets the delays that Watermill's components/delay attaches to messages.
package delays

import (
	"context"
	"fmt"
	"time"

	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/compat"
	"github.com/watermill-idempotency/idempotency/internal/core/handlerctx"
)

// maxYear is the last year in which a message can be due. Dates end with the year 9999 on MySQL and
// SQLite, and the outbox needs some room to adjust a time to the database's clock.
const maxYear = 9998

// Delay is a message's delay. The zero value stands for no delay, so an empty value in the metadata
// counts as not set.
type Delay compat.Delay

// Of returns the delay in a message's metadata or context.
//
// As in Watermill, the metadata takes precedence. The exceptions are the delay of the event that's
// being handled and a time in the past, since a handler gets those by copying metadata.
func Of(msg *message.Message) Delay {
	return OfOutgoing(msg, Inherited(msg))
}

// OfOutgoing is like [Of] for a caller that knows the event's delay, which msg's context may not.
func OfOutgoing(msg *message.Message, inherited Delay) Delay {
	inMetadata := fromMetadata(msg.Metadata)
	inContext := fromMetadata(compat.DelayMetadata(msg.Context()))

	if inContext.IsSet() && (inMetadata.IsOver() || inMetadata == inherited) {
		return inContext
	}
	return inMetadata
}

// ForBroker returns msg as a broker should get it once the outbox has served its delay. It makes a
// copy if anything has to change.
//
// The delay is normally removed. Otherwise, a handler that copies metadata would pass it on in place
// of its own, and DelayOnError would take it for the previous backoff. It stays if the broker may
// read it, and on a message that has failed, where it really is the previous backoff.
func ForBroker(msg *message.Message, brokerReadsDelays bool) *message.Message {
	d := Of(msg)
	if !d.IsSet() {
		return msg
	}

	served := msg.CopyWithContext()
	if brokerReadsDelays || compat.HasFailed(msg) {
		d.SetIn(served.Metadata)
	} else {
		Remove(served.Metadata)
	}
	return served
}

// Remove deletes any delay from metadata.
func Remove(metadata message.Metadata) {
	delete(metadata, delay.DelayedUntilKey)
	delete(metadata, delay.DelayedForKey)
}

// Inherited returns the delay of the event whose handler is publishing msg, if there is one.
func Inherited(msg *message.Message) Delay {
	handler := handlerctx.Origin(msg.Context())
	if handler == nil {
		inherited, _ := msg.Context().Value(inheritedKey{}).(Delay)
		return inherited
	}
	return Delay(handler.Delay)
}

// inheritedKey finds an event's [Delay] in a context that has no protected handler. [SetInherited]
// sets it and [Inherited] reads it. It can't be an argument because Watermill fixes the signature of
// Publish.
type inheritedKey struct{}

// SetInherited makes [Inherited] return d for the messages that have msg's context.
func SetInherited(msg *message.Message, d compat.Delay) {
	if Delay(d).IsSet() {
		msg.SetContext(context.WithValue(msg.Context(), inheritedKey{}, Delay(d)))
	}
}

// IsOver reports whether there's no delay, or a valid one whose stated time has come. Watermill's
// own components deliver a message from then on, without the second that [Delay.DueAt] adds.
func (d Delay) IsOver() bool {
	_, err := d.DueAt()
	return err == nil && !d.endsInFuture()
}

// IsSet reports whether there's a delay at all, even one that's invalid or over.
func (d Delay) IsSet() bool {
	return d != Delay{}
}

// IsPending reports whether sending the message now would disregard the delay. That includes an
// invalid delay, which isn't known to be over.
func (d Delay) IsPending() bool {
	dueAt, err := d.DueAt()
	return err != nil || !dueAt.IsZero()
}

// DueAt returns the first whole second at which the delay is certain to be over. It returns the
// zero time if the message doesn't have to wait.
func (d Delay) DueAt() (time.Time, error) {
	if !d.IsSet() {
		return time.Time{}, nil
	}

	if d.Until == "" {
		return time.Time{}, fmt.Errorf("the due time in metadata %q is missing; "+
			"set it with delay.Message or delay.WithContext, "+
			"and check whether the handler copies delay metadata from an incoming message", delay.DelayedUntilKey)
	}

	until, err := time.Parse(time.RFC3339, d.Until)
	if err != nil {
		return time.Time{}, fmt.Errorf("can't read the due time %.64q in metadata %q; "+
			"use RFC 3339 format (such as 2030-01-31T12:00:00Z) with a year no later than %d, "+
			"or set the delay with delay.Message; check whether the handler copies this metadata from an incoming message",
			d.Until, delay.DelayedUntilKey, maxYear)
	}
	if until.Year() > maxYear {
		return time.Time{}, fmt.Errorf("can't store the due time %.64q; the year must be %d or earlier; "+
			"if the date means never, don't publish the message",
			d.Until, maxYear)
	}

	// Watermill drops the fraction of a second, so the real time may be up to a second later.
	dueAt := until.Truncate(time.Second).Add(time.Second)
	if !time.Now().Before(dueAt) {
		return time.Time{}, nil
	}

	// There's no need to wait out that second for a delay that was over from the start, such as
	// delay.For(0).
	if d.isInstant() && !d.endsInFuture() {
		return time.Time{}, nil
	}
	return dueAt, nil
}

// SetIn writes the delay to metadata.
func (d Delay) SetIn(metadata message.Metadata) {
	metadata.Set(delay.DelayedUntilKey, d.Until)
	metadata.Set(delay.DelayedForKey, d.For)
}

func (d Delay) endsInFuture() bool {
	until, err := time.Parse(time.RFC3339, d.Until)
	return err == nil && until.After(time.Now())
}

// isInstant reports whether the delay's duration is zero or negative.
func (d Delay) isInstant() bool {
	duration, err := time.ParseDuration(d.For)
	return err == nil && duration <= 0
}

func fromMetadata(metadata message.Metadata) Delay {
	return Delay(compat.DelayIn(metadata))
}
