package parking

import (
	"errors"
	"fmt"
	"time"

	"github.com/ThreeDotsLabs/watermill"

	"github.com/watermill-idempotency/idempotency/internal/core/fault"
	"github.com/watermill-idempotency/idempotency/internal/core/logs"
	"github.com/watermill-idempotency/idempotency/internal/parked"
)

// This file logs parked events. The broker shows no lag for them, so the log may be all that a person sees.

var parkedTexts = map[parked.State]string{
	parked.Retrying:    "idempotency: event failed and is parked for a retry",
	parked.Unavailable: "idempotency: event is parked until another service is back",
	parked.Stuck:       "idempotency: event failed and is parked until you retry or discard it",
}

// report logs an event that has just been parked. Its first failure is an error, and so is its last.
func (t *ticket) report(v parked.Verdict, f parked.Failure) {
	log, text := t.sub.log, parkedTexts[f.State]
	if t.sub.needsOrder && errors.Is(v.Err, fault.ErrUncertain) {
		v.Logger = v.Logger.With(watermill.LogFields{"hint": "later events with its ordering key wait behind it until you settle the call"})
	}
	isFirst := t.retry == nil || t.retry.Attempts == 0 || f.State == parked.Retrying && t.retry.Failures == 0
	switch {
	case f.State == parked.Behind:
		t.reportKey()
	case (isFirst || f.State == parked.Stuck) && log.admit(text, errorsAMinute, time.Minute):
		v.Logger.Error(text, v.Err, nil)
	case !isFirst && f.State == parked.Unavailable:
		log.error("parking: events wait for an unavailable service; they go on when a probe succeeds", v.Err)
	default:
		v.Logger.Info(text, watermill.LogFields{"err": v.Err.Error(), "times_parked": f.Attempts})
	}
}

// reportKey logs an ordering key that holds up events which probably have nothing to do with each other.
func (t *ticket) reportKey() {
	const text = "parking: unrelated events may wait behind a failed one; give them ordering keys with parking.WithKey, or set parking.WithoutOrder"
	var reason string
	switch key := t.event.Key; {
	case key == noKey:
		reason = "their ordering key is empty"
	case t.sub.key == nil && t.notes.Kafka != nil && len(t.notes.Kafka.Key) == 0:
		reason = "their Kafka records have no ordering key, so all of " + key + " waits"
	case t.sameKeys >= manySameKeys:
		// A correct program can have one busy ordering key, so this raises no alert.
		t.sub.log.error(text, fmt.Errorf("the last %d messages all had the ordering key %.100q", t.sameKeys, key))
		return
	default:
		return
	}
	t.sub.log.error(logs.Mistake(logs.CoarseOrderingKey, text), errors.New(reason))
}
