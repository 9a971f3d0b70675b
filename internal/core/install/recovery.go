package install

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/background"
	"github.com/watermill-idempotency/idempotency/internal/core/compat"
)

var errNoDecorators = errors.New("the router's publisher decorators can't be found, and the messages mustn't bypass them; " +
	"switch to a tested version of Watermill (see docs/versions.md#tested-watermill-adapters-and-drivers)")

// recoveryResultKey finds the place for the result of publishing recovered messages.
// [publisher.publishRecovered] sets it, and [publisher.Publish] reads it. It can't be an argument,
// because the router's other decorators sit between the two.
type recoveryResultKey struct{ owner *publisher }

// startRecovery starts publishing messages that the handler stored earlier but that were never
// published. ctx is the context of a message that the handler has received.
func (p *publisher) startRecovery(
	ctx context.Context, subscriberID string, startup *background.Startup, closing <-chan struct{},
) {
	tracker := p.installer.Produced
	if tracker.Finder == nil || compat.HasNoPublisher(ctx) {
		return
	}

	// The rest of ctx belongs to another event, and may name another tenant or trace.
	ctx = routerValuesOf(ctx)

	p.recovery.start(func() context.CancelFunc {
		publish := func(messages []*message.Message) error { return p.publishRecovered(ctx, messages) }

		// The installer tells the recovery which topics the middleware's handlers consume.
		return tracker.Recover(background.WithStartup(ctx, startup), subscriberID, publish, p.installer, closing)
	})
}

// publishRecovered publishes stored messages the way the router would or not at all, since
// middleware or a decorator may encrypt or sign them.
func (p *publisher) publishRecovered(ctx context.Context, messages []*message.Message) error {
	decorated := p.decorated[message.HandlerNameFromCtx(ctx)]
	if decorated == nil {
		return errNoDecorators
	}
	if err := p.dryRun.check(p.installer.Produced, messages); err != nil { //nolint:contextcheck // Its event has its own context.
		return err
	}

	var result atomic.Pointer[error]
	ctx = context.WithValue(ctx, recoveryResultKey{p}, &result)
	for _, msg := range messages {
		msg.SetContext(ctx)
	}

	if err := decorated.Publish(message.PublishTopicFromCtx(ctx), messages...); err != nil {
		return err
	}

	// A decorator may have swallowed the broker's error.
	if err := result.Load(); err != nil {
		return *err
	}
	return nil
}

// recoveryResultOf returns nil unless the messages come from [publisher.publishRecovered].
func (p *publisher) recoveryResultOf(messages []*message.Message) *atomic.Pointer[error] {
	if len(messages) == 0 {
		return nil
	}
	result, _ := messages[0].Context().Value(recoveryResultKey{p}).(*atomic.Pointer[error])
	return result
}

// routerValuesOf returns a context that has only the values that the router puts in ctx.
func routerValuesOf(ctx context.Context) context.Context {
	// Watermill's keys are private, so we note the ones that its accessors ask for.
	copier := &valueCopier{Context: ctx, copied: context.Background()}
	message.HandlerNameFromCtx(copier)
	message.PublisherNameFromCtx(copier)
	message.PublishTopicFromCtx(copier)
	message.SubscriberNameFromCtx(copier)
	message.SubscribeTopicFromCtx(copier)
	return copier.copied
}

// valueCopier copies each value that's looked up in it.
type valueCopier struct {
	context.Context                 //nolint:containedctx // It is a context itself.
	copied          context.Context //nolint:containedctx // It's the result.
}

// Value implements context.Context.
func (c *valueCopier) Value(key any) any {
	value := c.Context.Value(key)
	c.copied = context.WithValue(c.copied, key, value)
	return value
}

// recovery ties the recovery of unpublished messages to a publisher's lifetime. It starts at most
// once, and never after the publisher has been closed.
type recovery struct {
	// once lets start or close set stop, whichever comes first.
	once sync.Once
	stop context.CancelFunc
}

func (r *recovery) start(launch func() context.CancelFunc) {
	r.once.Do(func() { r.stop = launch() })
}

func (r *recovery) close() {
	// Using up once prevents a later start, and waits for a start that's in progress.
	r.once.Do(func() { r.stop = func() {} })
	r.stop()
}
