// Package delays interprets the delays that Watermill's components/delay attaches to messages.
package delays

import (
	"fmt"
	"time"

	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/compat"
)

// maxYear is the last year in which a message can be due. Dates end with the year 9999 on MySQL and
// SQLite, and the outbox needs some room to adjust a time to the database's clock.
const maxYear = 9998

// Delay holds the values of Watermill's two metadata keys. The zero value stands for no delay.
type Delay struct {
	until    string
	duration string
}

// Of returns the delay in a message's metadata or context.
//
// As in Watermill, the metadata takes precedence. The exception is a time in the past, because a
// handler that copies an incoming message inherits the delay that the message arrived with.
func Of(msg *message.Message) Delay {
	inMetadata := fromMetadata(msg.Metadata)
	if _, err := inMetadata.DueAt(); err != nil {
		return inMetadata
	}

	inContext := fromMetadata(compat.DelayMetadata(msg.Context()))
	if inContext.IsSet() && !inMetadata.endsInFuture() {
		return inContext
	}
	return inMetadata
}

// Remove deletes any delay from metadata.
func Remove(metadata message.Metadata) {
	delete(metadata, delay.DelayedUntilKey)
	delete(metadata, delay.DelayedForKey)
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

	if d.until == "" {
		return time.Time{}, fmt.Errorf("the due time in metadata %q is missing; "+
			"set it with delay.Message or delay.WithContext", delay.DelayedUntilKey)
	}

	until, err := time.Parse(time.RFC3339, d.until)
	if err != nil {
		return time.Time{}, fmt.Errorf("can't read the due time %q in metadata %q; "+
			"set it with delay.Message or delay.WithContext, no later than the year %d",
			d.until, delay.DelayedUntilKey, maxYear)
	}
	if until.Year() > maxYear {
		return time.Time{}, fmt.Errorf("can't store the due time %q; delay the message no later than the year %d",
			d.until, maxYear)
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
	metadata.Set(delay.DelayedUntilKey, d.until)
	metadata.Set(delay.DelayedForKey, d.duration)
}

func (d Delay) endsInFuture() bool {
	until, err := time.Parse(time.RFC3339, d.until)
	return err == nil && until.After(time.Now())
}

// isInstant reports whether the delay's duration is zero or negative.
func (d Delay) isInstant() bool {
	duration, err := time.ParseDuration(d.duration)
	return err == nil && duration <= 0
}

func fromMetadata(metadata message.Metadata) Delay {
	return Delay{
		until:    metadata.Get(delay.DelayedUntilKey),
		duration: metadata.Get(delay.DelayedForKey),
	}
}
