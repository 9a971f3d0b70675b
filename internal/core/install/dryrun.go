package install

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/compat"
	"github.com/watermill-idempotency/idempotency/internal/core/event"
	"github.com/watermill-idempotency/idempotency/internal/core/inbound"
	"github.com/watermill-idempotency/idempotency/internal/core/produced"
	"github.com/watermill-idempotency/idempotency/internal/fault"
	"github.com/watermill-idempotency/idempotency/internal/limits"
	"github.com/watermill-idempotency/idempotency/internal/wait"
)

// publishWait is how long middleware may take to pass a sample's messages on to the publisher.
const publishWait = 5 * time.Second

var (
	errChanged = errors.New("middleware changes or intercepts the messages that this handler returns, " +
		"so only a redelivery of their event can send them; resend or replay the event, " +
		"or move that middleware's work to a publisher decorator")

	errNoMiddleware = errors.New("the router's middleware can't be found, and the messages mustn't bypass it; " +
		"switch to a tested version of Watermill (see docs/versions.md#tested-watermill-adapters-and-drivers)")
)

// diagnosticKey matches the metadata of traces and correlation IDs, which a message can do without.
var diagnosticKey = regexp.MustCompile(`(?i)trace|span_?id|baggage|correlation|^b3$|^x-(b3|datadog)-`)

// dryRun keeps recovery from sending a message that the handler's middleware would have changed, for
// example by encrypting it.
//
// Returned messages are stored before middleware sees them, and their event isn't stored at all.
// Middleware would reject a made-up event, and with another event it could pick the wrong tenant's
// key. So we show it the stored messages along with a duplicate of a recent event, but never send
// what comes out. If that equals what went in, the middleware has nothing to add.
type dryRun struct {
	middleware compat.MiddlewareList

	// once sets chain and isChainKnown when the first message reveals the handler's name.
	once         sync.Once
	chain        compat.Chain
	isChainKnown bool

	// wantsSample is set while each arriving event is copied, until one of them has been processed.
	wantsSample atomic.Bool
	sample      atomic.Pointer[sample]

	// published is closed once a returned message has reached the publisher.
	published     chan struct{}
	markPublished func()

	// hasChanged spares the middleware further duplicates. Only the recovery's goroutine uses it.
	hasChanged bool
}

// sample is an event as it was before any middleware saw it.
type sample struct {
	owner *dryRun
	event *message.Message

	// publishedBy is when the messages that were returned for the event have to reach the publisher.
	// It's zero if there were none.
	publishedBy time.Time
}

// sampleKey finds a message's *[sample]. [dryRun.receive] sets it, and [keepSample] reads it. It
// can't be an argument, because the router and outer middleware pass on nothing but the message.
type sampleKey struct{}

func newDryRun() *dryRun {
	published := make(chan struct{})
	return &dryRun{published: published, markPublished: sync.OnceFunc(func() { close(published) })}
}

// receive calls record, which gives msg its final context, and copies msg if a sample is wanted.
func (d *dryRun) receive(msg *message.Message, record func()) {
	d.once.Do(func() {
		d.chain, d.isChainKnown = d.middleware.ChainOf(message.HandlerNameFromCtx(msg.Context()))
		d.wantsSample.Store(len(d.chain.Unknown) > 0)
	})

	// After a failed start, a message passes two subscriptions, and belongs to the first.
	if !d.wantsSample.Load() || isReceived(msg) {
		record()
		return
	}

	s := &sample{owner: d}
	msg.SetContext(context.WithValue(msg.Context(), sampleKey{}, s))
	record()
	s.event = produced.DeepCopies(msg)[0]
}

func isReceived(msg *message.Message) bool {
	arrival := inbound.Received(msg.Context())
	return arrival != nil && arrival.Msg == msg
}

// keepSample is an [event.Listener]. Only an event that has committed will do as a sample, since
// middleware may take the dry run's success to mean that the event is done.
func keepSample(ctx context.Context, result event.Result) {
	found, ok := ctx.Value(sampleKey{}).(*sample)
	if !ok || result.IsNested || (result.Outcome != event.Processed && result.Outcome != event.Duplicate) {
		return
	}

	// An in-memory broker may have passed on another handler's context.
	if message.HandlerNameFromCtx(found.event.Context()) != result.Handler { //nolint:contextcheck // It only reads a value.
		return
	}

	kept := *found
	if result.Produced > 0 {
		kept.publishedBy = time.Now().Add(publishWait)
	}
	kept.owner.sample.Store(&kept)
	kept.owner.wantsSample.Store(false)
}

// isReady reports whether check may be called.
func (d *dryRun) isReady() bool {
	return len(d.chain.Unknown) == 0 || d.sample.Load() != nil
}

// check returns an error unless the handler's middleware passes the stored messages on unchanged.
func (d *dryRun) check(tracker *produced.Tracker, stored []*message.Message) error {
	switch {
	case !d.isChainKnown:
		return errNoMiddleware
	case len(d.chain.Unknown) == 0:
		return nil
	case d.hasChanged:
		return errChanged
	}

	// Middleware that publishes returned messages itself would do so in a dry run too.
	s := d.sample.Load()
	if !d.reachesPublisher(s) && tracker.HasIntercepted(message.HandlerNameFromCtx(s.event.Context())) {
		return errChanged
	}

	returned, err := d.run(s.event, stored)
	if err != nil {
		// The sample may have gone stale, for example because its token has expired.
		d.wantsSample.Store(true)
		return fmt.Errorf("can't tell whether middleware would change the messages: %w; "+
			"resend or replay the event to send them", err)
	}

	if !slices.EqualFunc(stored, returned, isSameMessage) {
		d.hasChanged = true
		return errChanged
	}
	return nil
}

// reachesPublisher reports whether any returned message has reached the publisher. It first gives
// those of s a moment to do so, or to be noticed as intercepted.
func (d *dryRun) reachesPublisher(s *sample) bool {
	return wait.IsClosed(d.published) || wait.ClosesWithin(d.published, time.Until(s.publishedBy))
}

// run returns what the middleware makes of copies of the stored messages.
func (d *dryRun) run(sample *message.Message, stored []*message.Message) ([]*message.Message, error) {
	ctx, cancel := context.WithTimeout(sample.Context(), limits.BackgroundTimeout)
	defer cancel()

	duplicate := produced.DeepCopies(sample)[0]
	duplicate.SetContext(ctx)
	compat.ClearFailure(duplicate, message.HandlerNameFromCtx(ctx))
	defer duplicate.Ack()

	var hasRun atomic.Bool
	var failure atomic.Pointer[error]
	handler := func(*message.Message) ([]*message.Message, error) {
		hasRun.Store(true)
		return produced.DeepCopies(stored...), nil
	}

	for _, middleware := range slices.Backward(d.chain.Unknown) {
		// Each error stops here, or outer middleware would retry or dead-letter the duplicate.
		inner := middleware(handler)
		handler = func(msg *message.Message) (returned []*message.Message, _ error) {
			err := fault.Guard(func() (err error) {
				returned, err = inner(msg)
				return err
			})
			if err != nil {
				failure.CompareAndSwap(nil, &err)
				return nil, nil //nolint:nilerr // The error is returned below.
			}
			return returned, nil
		}
	}
	returned, _ := handler(duplicate)

	if err := failure.Load(); err != nil {
		return nil, *err
	}
	if !hasRun.Load() || compat.HasFailedIn(duplicate, message.HandlerNameFromCtx(ctx)) {
		return nil, errors.New("middleware rejected a duplicate of an earlier event")
	}
	return returned, nil
}

func isSameMessage(stored, returned *message.Message) bool {
	if returned == nil || returned.UUID != stored.UUID || !bytes.Equal(returned.Payload, stored.Payload) {
		return false
	}
	return maps.Equal(essentialMetadata(stored), essentialMetadata(returned))
}

func essentialMetadata(msg *message.Message) message.Metadata {
	metadata := compat.WithDelay(msg).Metadata
	maps.DeleteFunc(metadata, func(key, _ string) bool { return diagnosticKey.MatchString(key) })
	return metadata
}
