package batch

import (
	"context"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/limits"
	"github.com/watermill-idempotency/idempotency/internal/wait"
)

// Probe lets a test control which messages share a batch, which otherwise depends on timing. A
// batch uses the probe of its first message. A nil probe changes nothing.
type Probe struct {
	// Size is the number of events that the batch waits for, for up to [limits.PreviousBatchWait].
	Size int

	// IsImpatient lets the batch begin while the previous one is still running, as it would in
	// another instance of the service.
	IsImpatient bool

	// OnJoin, if set, is called when the first message has joined, so that the test can send the
	// next.
	OnJoin func()

	// Around, if set, wraps the handler. It must call handle, which runs the handler with msgs.
	Around func(msgs []*message.Message, handle func() error) error
}

// probeKey is the context key for a [Probe]. The idempotencytest package and the integration tests
// set it, and it's read before a batch begins and when the handler is called. It can't be an
// argument because tests reach a batch only by sending messages through a router.
type probeKey struct{}

// WithProbe returns a message context that carries p.
func WithProbe(ctx context.Context, p *Probe) context.Context {
	return context.WithValue(ctx, probeKey{}, p)
}

// probeOf returns the message's probe, which is always nil outside tests.
func probeOf(ctx context.Context) *Probe {
	p, _ := ctx.Value(probeKey{}).(*Probe)
	return p
}

// beforeBegin holds a new batch back until it has the size that the test asked for. With
// IsImpatient, it also detaches the batch from the previous one.
func (p *Probe) beforeBegin(q *queue, b *batch) {
	if p == nil {
		return
	}

	if p.IsImpatient {
		b.previous = nil
	}
	if p.OnJoin != nil {
		p.OnJoin()
	}

	const pollInterval = time.Millisecond

	began := time.Now()
	for q.memberCount(b) < p.Size && time.Since(began) < limits.PreviousBatchWait {
		wait.Sleep(context.Background(), pollInterval)
	}
}

// aroundHandler calls handle, through Around if the test has set it.
func (p *Probe) aroundHandler(msgs []*message.Message, handle func() error) error {
	if p == nil || p.Around == nil {
		return handle()
	}
	return p.Around(msgs, handle)
}
