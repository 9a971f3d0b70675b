package calls

// This file saves the record of a call before the call is made, and deletes it if the call was surely not made.

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/core/fault"
	"github.com/watermill-idempotency/idempotency/internal/core/limits"
	"github.com/watermill-idempotency/idempotency/internal/core/wait"
)

// Close must be called when the delivery ends. It saves what only this delivery knows of its calls, because others would have to
// take them for uncertain.
func (c *Calls) Close(ctx context.Context) error {
	hasAnswer := c.next != nil && c.next.answer != nil
	if !hasAnswer && len(c.unmade) == 0 {
		return nil
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), limits.LedgerGrace)
	defer cancel()
	var errs []error
	save := func(call Intent, result string, write func() error) {
		err := write()
		for n := 1; err != nil && wait.Backoff(ctx, limits.FirstHandlerBackoff, n); n++ {
			err = write()
		}
		if err != nil {
			errs = append(errs, fault.OfCall(call.ID, fmt.Errorf("%s: %w", result, err)))
		}
	}
	if hasAnswer {
		save(c.next.Intent, "it was executed", func() error {
			_, err := c.Ledger.EndCall(ctx, c.next.Intent, c.next.answer)
			return err
		})
	}
	for _, call := range c.unmade {
		save(call, "this delivery has not made it", func() error {
			// An insert waits for a record whose COMMIT is still under way. A delete would miss that record.
			_, err := c.Ledger.BeginCall(ctx, call)
			if err == nil {
				_, err = c.Ledger.EndCall(ctx, call, nil)
			}
			return err
		})
	}
	return errors.Join(errs...)
}

// begin asks for permission to call. While another delivery is making the call, or has died making it,
// begin waits until the event should be parked instead.
func (c *Calls) begin(ctx context.Context, call *Pending) (record *Record, err error) {
	if ctx.Err() != nil {
		return nil, ctx.Err()
	}
	// A COMMIT that is cancelled can still succeed, and nobody would know when to delete its record.
	saving, cancel := wait.Outlast(ctx, ctx.Done(), limits.LedgerGrace)
	defer cancel()
	began := time.Now()
	for n := 1; ; n++ {
		// The deadline is set first, so that it passes before others may call.
		call.deadline = time.Now().Add(call.Timeout)
		intent, isUnmade := c.unmade[call.ID]
		if !isUnmade {
			intent = call.Intent
		}
		record, err = c.Ledger.BeginCall(saving, intent)
		// The ledger may have saved a record before it failed. But after an earlier attempt, the record may be of that one.
		if err != nil && !errors.Is(err, fault.ErrSetup) && c.answers[call.ID] == nil {
			c.markUnmade(call)
		} else if err == nil && isUnmade && record != nil {
			if err = c.withdraw(ctx, call.ID); err == nil {
				continue
			}
		}
		// The ledger compares bytes, so it allows a repetition only with the spelling that it has saved.
		if record != nil && !bytes.Equal(record.Request, call.Request) && isSameRequest(record.Request, call.Request) {
			call.Request = record.Request
			continue
		}
		if err != nil || record == nil || !record.IsUnderWay || c.shouldPark(time.Since(began)) {
			return record, err
		}
		if n == 3 {
			c.Waiter.WaitFor(fault.AnotherSystem, fault.OfCall(call.ID, errors.New("an earlier attempt has no answer, and may be running at the other service until its Timeout has passed")))
		}
		if !wait.Backoff(ctx, limits.FirstHandlerBackoff, min(n, 3)) {
			return nil, ctx.Err()
		}
	}
}

// shouldPark reports whether an event should stop waiting for another delivery's call. A dead caller
// looks like a slow one until the call's Timeout, so waiting in place could stall the queue that long.
// A new event still waits a moment, so that events which share a healthy call aren't parked.
func (c *Calls) shouldPark(waited time.Duration) bool {
	if c.IsParkedRetry {
		return true
	}
	return c.CanPark && waited >= limits.CallWaitBeforeParking
}

// markUnmade notes that this attempt has not made the call. The intent allows no repetition, because the ledger would count that as
// a second attempt and then keep the record.
func (c *Calls) markUnmade(call *Pending) {
	intent := call.Intent
	intent.Repeat = -intent.Timeout
	c.unmade[call.ID] = intent
}

// withdraw deletes this delivery's record of a call if it has surely not made that call.
func (c *Calls) withdraw(ctx context.Context, id ID) (err error) {
	if intent, isUnmade := c.unmade[id]; isUnmade {
		saving, cancel := wait.Outlast(ctx, c.Closing, limits.LedgerGrace)
		defer cancel()
		if _, err = c.Ledger.EndCall(saving, intent, nil); err == nil {
			delete(c.unmade, id)
		}
	}
	return err
}
