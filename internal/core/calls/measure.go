package calls

import (
	"context"
	"errors"
	"fmt"
	"net"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/contract"
	"github.com/watermill-idempotency/idempotency/internal/core/event"
	"github.com/watermill-idempotency/idempotency/internal/fault"
)

var errNoReturn = errors.New("the function called runtime.Goexit instead of returning")

// Result describes one run of Do or Find. The root package documents the fields at CallResult.
type Result struct {
	ID        ID
	Event     event.Key
	IsLookup  bool
	Outcome   Outcome
	Err       error
	StartedAt time.Time
	Duration  time.Duration
}

// Outcome says how Do or Find ended. Its values must match those of the root package's CallOutcome.
type Outcome uint8

// The outcomes are documented in the root package.
const (
	Succeeded Outcome = iota + 1
	Failed
	TimedOut
	NotExecuted
	NotFound
)

// String returns the outcome's name in metrics and traces.
func (o Outcome) String() string {
	switch o {
	case Succeeded:
		return "succeeded"
	case Failed:
		return "failed"
	case TimedOut:
		return "timed_out"
	case NotExecuted:
		return "not_executed"
	case NotFound:
		return "not_found"
	}
	return fmt.Sprintf("CallOutcome(%d)", uint8(o))
}

// measurement is a run of Do or Find that has yet to be reported.
type measurement struct {
	Result

	// endSpan is nil unless the delivery is traced.
	endSpan contract.EndCallFunc
}

// measure runs Find if isLookup is set and otherwise Do, and leaves a measurement for
// [Calls.report].
func (p *Pending) measure(ctx context.Context, isLookup bool) (response []byte, err error) {
	fn := p.Do
	if isLookup {
		fn = p.Find
	}

	m := &measurement{ID: p.ID, IsLookup: isLookup, StartedAt: time.Now()}
	if startSpan, ok := ctx.Value(contract.CallTraceKey{}).(contract.CallTraceFunc); ok {
		ctx, m.endSpan = startSpan(ctx, p.Name, p.Key, isLookup)
	}

	// The request may have gone out even if fn never returns.
	err = errNoReturn
	defer func() {
		m.Duration = time.Since(m.StartedAt)
		m.Outcome = p.outcomeOf(err, isLookup)
		m.Err = err
		p.unreported = m
	}()

	return fn(ctx)
}

func (p *Pending) outcomeOf(err error, isLookup bool) Outcome {
	switch {
	case err == nil:
		return Succeeded
	case !isLookup && p.wasNotExecuted(err):
		return NotExecuted
	case isTimeout(err) || !time.Now().Before(p.deadline):
		// Some clients, such as gRPC's, replace the context's error with one of their own.
		return TimedOut
	case isLookup && errors.Is(err, fault.ErrUncertain):
		return NotFound
	default:
		return Failed
	}
}

func isTimeout(err error) bool {
	netErr, ok := errors.AsType[net.Error](err)
	return ok && netErr.Timeout() || errors.Is(err, context.DeadlineExceeded)
}

// report passes on the call's measurement, if Do or Find has run since the last report. It has to
// come after the write to the ledger, or a slow observer or exporter could make the call uncertain.
func (c *Calls) report(ctx context.Context, call *Pending) {
	m := call.unreported
	if m == nil {
		return
	}
	call.unreported = nil

	if m.endSpan != nil {
		// It's no fault of a lookup that there's nothing to find.
		spanErr := m.Err
		if m.Outcome == NotFound {
			spanErr = nil
		}
		m.endSpan(m.StartedAt.Add(m.Duration), m.Outcome.String(), spanErr)
	}

	m.Event = c.key
	c.Listener(ctx, m.Result)
}
