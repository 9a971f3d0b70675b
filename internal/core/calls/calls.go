// Package calls makes the external calls of Call.Once, between two attempts of a delivery and so with no transaction open.
package calls

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"net/http/httptrace"
	"reflect"
	"sync/atomic"
	"time"

	"github.com/ThreeDotsLabs/watermill"

	"github.com/watermill-idempotency/idempotency/internal/core/canonical"
	"github.com/watermill-idempotency/idempotency/internal/core/fault"
	"github.com/watermill-idempotency/idempotency/internal/core/limits"
	"github.com/watermill-idempotency/idempotency/internal/core/wait"
)

var (
	// ErrPending ends a run of the handler that has asked for a new call.
	ErrPending  = errors.New("return this error; the middleware makes the call and runs the handler again")
	errSkipped  = errors.New("not made, because this attempt has already failed")
	errUnderWay = errors.New("an earlier attempt or another delivery may still be making it")
	errUnused   = fault.Refusal(fault.UnusedAnswerText + "; record the call by hand, or undo it")
	errNewKey   = fault.Refusal(fault.ChangingKeyText + "; take the operation key from the message")
)

// ID converts to the root package's CallID.
type ID struct{ Name, Key string }

// String returns the ID as logs and errors show it.
func (id ID) String() string { return id.Name + "/" + id.Key }

// Intent is what a ledger saves before a call.
type Intent struct {
	ID
	Request         []byte
	Holder          string
	Timeout, Repeat time.Duration
}

// Record is what a ledger knows of a call.
type Record struct {
	Request, Answer []byte
	IsUnderWay      bool
}

// Ledger is what this package needs of a store. The root package documents it as CallLedger.
type Ledger interface {
	BeginCall(ctx context.Context, c Intent) (*Record, error)
	EndCall(ctx context.Context, c Intent, answer []byte) ([]byte, error)
	// WasBegun reports whether the call is known to have a record. A backoff lets it pass, because it adds no call to settle.
	WasBegun(ctx context.Context, id ID) bool
}

// Client has what the calls of all deliveries share.
type Client struct {
	// Ledger is nil if the store has none, and StoreType names that store.
	Ledger    Ledger
	StoreType string
	breakers  breakers
}

// Waiter learns what a call waits for.
type Waiter interface {
	WaitFor(reason fault.Reason, err error)
}

// Pending is a call that a handler waits for.
type Pending struct {
	Intent
	Do, Find func(ctx context.Context) ([]byte, error)
	// RequestType is the Go type of the request, from which an error takes the names of fields. It is nil for a nil interface.
	RequestType reflect.Type

	deadline time.Time
	// isSent reports whether net/http has written a request.
	isSent atomic.Bool
	// isUncertain reports whether this attempt may have executed a call that must not be repeated.
	isUncertain bool
	// answer stays here until the ledger has saved it.
	answer []byte
}

// Calls holds the calls of one delivery across the runs of its handler.
type Calls struct {
	*Client
	Waiter Waiter
	// CanPark and IsParkedRetry decide how long the event waits for a call that is under way elsewhere.
	CanPark, IsParkedRetry bool
	// Closing is closed when the router closes. It is nil without Install.
	Closing <-chan struct{}

	next *Pending
	// hasLedgerFailed reports whether the last call ended with an error of the ledger.
	hasLedgerFailed bool
	holder          string
	// answers has the calls that were made, or may have been.
	answers map[ID]*savedAnswer
	// unmade has the calls that this delivery has surely not made, although the ledger may have their records. No other record is
	// ever deleted.
	unmade map[ID]Intent

	// run counts the runs of the handler.
	run int
	// suspects has the calls whose keys may be random, each with the run that asked first.
	suspects map[ID]int
	// mustAskAgain makes the handler run again, to get an answer or to show whether a key is random.
	mustAskAgain bool
}

type savedAnswer struct {
	// json is nil if the answer is unknown.
	request, json []byte
	// run is the last run of the handler that asked for the answer.
	run int
}

// BeginRun must be called before each run of the handler.
func (c *Calls) BeginRun() { c.run++ }

// HasPending reports whether a call must be made, or its answer saved, before the handler runs again.
func (c *Calls) HasPending() bool { return c.next != nil }

// HasUnsavedResult reports whether the ledger may lack what this delivery knows of a call.
func (c *Calls) HasUnsavedResult() bool { return c.hasLedgerFailed }

// MustAskAgain reports once whether the last run only asked for a call, so that it does not count as an attempt.
func (c *Calls) MustAskAgain() (must bool) {
	must, c.mustAskAgain = c.mustAskAgain, false
	return must
}

// Abandon drops what the last run has asked for.
func (c *Calls) Abandon() { c.next, c.mustAskAgain = nil, false }

// Ask returns a saved answer. Without one, it returns the cause that ends the attempt, so that the call can be made.
// earlier is nil unless the attempt is already bound to roll back.
func (c *Calls) Ask(next *Pending, earlier error) (answer []byte, cause error) {
	saved := c.answers[next.ID]
	isSame := saved != nil && isSameRequest(saved.request, next.Request)
	if isSame {
		saved.run = c.run
	}
	switch {
	case isSame && saved.json != nil:
		return saved.json, nil
	// A run causes one call at most, so the next run asks for this one again.
	case errors.Is(earlier, ErrPending):
		return nil, fault.OfCall(next.ID, ErrPending)
	// An attempt that has already failed must not cause a call.
	case earlier != nil:
		return nil, fault.OfCall(next.ID, errSkipped)
	case saved != nil && !isSame:
		return nil, fault.OfCall(next.ID, refuseRequest(saved.request, next))
	}
	switch {
	case !c.isSuspect(next):
		c.next = next
	case c.run < limits.MaxSuspectRuns:
		c.mustAskAgain = true
	default:
		return nil, fault.OfCall(next.ID, errNewKey)
	}
	return nil, fault.OfCall(next.ID, ErrPending)
}

// isSameRequest compares JSON by value, because versions of Go spell the same request differently.
func isSameRequest(a, b []byte) bool {
	return bytes.Equal(a, b) || bytes.Equal(canonical.JSON(a), canonical.JSON(b))
}

// isSuspect reports whether the handler may have made this call before, with another key. If its key is random or contains the
// time, it never asks for the old key again. If it makes several equal calls in any order, it soon does.
func (c *Calls) isSuspect(next *Pending) bool {
	first, wasSuspect := c.suspects[next.ID]
	if !wasSuspect {
		first = c.run
	}
	for id, saved := range c.answers {
		if saved.run < first && id.Name == next.Name && isSameRequest(saved.request, next.Request) {
			c.suspects[next.ID] = first
			return true
		}
	}
	return false
}

// Check fails if a call was made, and the attempt that is about to commit does not know of it.
func (c *Calls) Check() error {
	for id, saved := range c.answers {
		if saved.run != c.run {
			return fault.OfCall(id, errUnused)
		}
	}
	return nil
}

// MakePending gets the answer that the last attempt asked for. No transaction is open, and no connection is held. If it fails, it
// also returns who is at fault.
func (c *Calls) MakePending(ctx context.Context) (kind fault.Kind, err error) {
	call := c.next
	defer func() {
		c.hasLedgerFailed = kind == fault.Database && c.Ledger != nil
		if c.mustAskAgain = err == nil; err != nil {
			err = fault.OfCall(call.ID, err)
		}
	}()
	if c.Ledger == nil {
		return fault.Database, fmt.Errorf("%w: a %s cannot remember calls; it is not a CallLedger", fault.ErrSetup, c.StoreType)
	}
	if c.answers == nil {
		c.answers, c.unmade, c.suspects, c.holder = map[ID]*savedAnswer{}, map[ID]Intent{}, map[ID]int{}, watermill.NewUUID()
	}
	call.Holder = c.holder

	if call.answer == nil {
		// If no answer is found, the next run of the handler asks again.
		c.next = nil
		// An answer that the ledger already has leaves call.answer nil.
		if kind, err = c.findAnswer(ctx, call); err != nil || call.answer == nil {
			return kind, err
		}
		// The call stays pending, so that an outage of the database does not lose its answer.
		c.next = call
	}
	saving, cancel := wait.Outlast(ctx, c.Closing, limits.LedgerGrace)
	defer cancel()
	first, err := c.Ledger.EndCall(saving, call.Intent, call.answer)
	if err != nil {
		return fault.Database, err
	}
	c.answers[call.ID], c.next = &savedAnswer{call.Request, first, c.run}, nil
	return kind, nil
}

func (c *Calls) findAnswer(ctx context.Context, call *Pending) (_ fault.Kind, err error) {
	if err := c.breakers.admit(call); err != nil && !c.Ledger.WasBegun(ctx, call.ID) {
		return fault.Handler, err
	}
	defer func() { c.breakers.note(call, err) }()
	record, err := c.begin(ctx, call)
	switch {
	case err != nil:
		return fault.Database, err
	case record != nil && record.IsUnderWay:
		return fault.Handler, fault.UnavailableService(call.Name, errUnderWay)
	case record == nil:
		// A backoff or a shutdown may have begun while the call waited for the database.
		if obstacle := cmp.Or(c.breakers.admit(call), ctx.Err()); obstacle != nil {
			return c.explain(ctx, call, fmt.Errorf("%w: %w", fault.ErrNotExecuted, obstacle))
		}
		delete(c.unmade, call.ID)
		call.answer, err = call.run(ctx, call.Do)
		return c.explain(ctx, call, err)
	case !bytes.Equal(record.Request, call.Request):
		return fault.Handler, refuseRequest(record.Request, call)
	case record.Answer != nil:
		c.answers[call.ID] = &savedAnswer{call.Request, record.Answer, c.run}
		return 0, nil
	case call.Find != nil:
		call.answer, err = call.run(ctx, call.Find)
		return faultOfCall(err), err
	}
	return fault.Handler, fault.ErrUncertain
}

// run calls the other service. A closing router does not cancel that, because the answer would be lost.
func (c *Pending) run(ctx context.Context, fn func(ctx context.Context) ([]byte, error)) ([]byte, error) {
	ctx, cancel := context.WithDeadline(context.WithoutCancel(ctx), c.deadline)
	defer cancel()
	// Past the deadline, others may be calling. Shortly before it, a healthy call would end as uncertain.
	if time.Until(c.deadline) < c.Timeout/2 {
		return nil, fault.UnavailableService(c.Name, fmt.Errorf("%w: the wait for the database took most of its Timeout; check the size of the pool", fault.ErrNotExecuted))
	}
	return fn(httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{WroteHeaders: func() { c.isSent.Store(true) }}))
}

// explain returns fault and error of a failed call. If nobody but a person can find out whether it was executed, it is uncertain.
func (c *Calls) explain(ctx context.Context, call *Pending, err error) (fault.Kind, error) {
	// net/http may send a request, lose the connection and fail to open another one.
	var network *net.OpError
	isUnsent := errors.As(err, &network) && network.Op == "dial" && !call.isSent.Load()
	switch {
	case err == nil:
		return 0, nil
	case (errors.Is(err, fault.ErrNotExecuted) || isUnsent) && !errors.Is(err, fault.ErrUncertain):
		c.markUnmade(call)
		if endErr := c.withdraw(ctx, call.ID); endErr != nil {
			// Only this delivery can delete the record, so no mark may end it.
			return fault.Database, errors.Join(err, endErr)
		}
		return faultOfCall(err), err
	}
	// Another attempt may follow even an uncertain call, for example if the event cannot be parked.
	c.answers[call.ID] = &savedAnswer{call.Request, nil, c.run}
	if call.Repeat > 0 || call.Find != nil {
		call.isUncertain = call.Repeat <= 0 || errors.Is(err, fault.ErrUncertain)
		return faultOfCall(err), err
	}
	call.isUncertain = true
	return fault.Handler, fmt.Errorf("%w: %w", fault.ErrUncertain, err)
}

// faultOfCall is unclear unless err is permanent, because the other service may be down.
func faultOfCall(err error) fault.Kind {
	if errors.Is(err, fault.ErrPermanent) {
		return fault.Handler
	}
	return fault.Unclear
}
