package install

import (
	"context"
	"errors"
	"sync"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/compat"
	"github.com/watermill-idempotency/idempotency/internal/core/delays"
	"github.com/watermill-idempotency/idempotency/internal/core/handlerctx"
)

// publisher wraps one handler's publisher, so that the middleware finds out when the messages that
// the handler returned have been published.
type publisher struct {
	message.Publisher

	installer    *Installer
	recovery     recovery
	delaySupport delays.Support
}

// Publish implements message.Publisher.
func (p *publisher) Publish(topic string, messages ...*message.Message) error {
	for _, msg := range messages {
		// A handler that is left out may return a message whose context still refers to the
		// handler's own transaction. That transaction has ended, so the outbox must not try to use
		// it.
		msg.SetContext(handlerctx.WithScope(msg.Context(), handlerctx.Committed))
	}

	p.installer.delayWarning.Check(p.installer.Logger, p.delaySupport, topic, messages...)
	return p.installer.Produced.Publish(p.Publisher, topic, messages)
}

// Close implements message.Publisher. The router waits for it, which gives background jobs a chance
// to finish before the process exits.
func (p *publisher) Close() error {
	p.recovery.close()

	errs := []error{p.installer.Produced.Flush()}
	for _, job := range p.installer.Jobs {
		errs = append(errs, job.Flush())
	}
	errs = append(errs, p.Publisher.Close())
	return errors.Join(errs...)
}

// startRecovery starts publishing messages that the handler stored earlier but that were never
// published. ctx is the context of a message that the handler has received.
func (p *publisher) startRecovery(ctx context.Context, subscriberID string, closing <-chan struct{}) {
	tracker := p.installer.Produced
	if tracker.Finder == nil || compat.HasNoPublisher(ctx) {
		return
	}

	p.recovery.start(func() context.CancelFunc {
		// The installer tells the recovery which topics the middleware's handlers consume.
		return tracker.Recover(ctx, subscriberID, p.Publisher, p.installer, closing)
	})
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
