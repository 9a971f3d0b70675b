package batch

import (
	"context"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/limits"
	"github.com/watermill-idempotency/idempotency/internal/core/wait"
)

// Probe lets tests put messages into one batch, which otherwise depends on timing. The batch uses the probe of its first message.
type Probe struct {
	// Size is the number of events that the batch waits for, at most for [limits.BatchPatience].
	Size int
	// IsImpatient lets the batch begin while the one before it runs, as it would in another instance of the service.
	IsImpatient bool
	// OnJoin is called when the first message has joined, so that the test can send the next. It may be nil.
	OnJoin func()
	// Around must call handle, which runs the handler with msgs. It may be nil.
	Around func(msgs []*message.Message, handle func() error) error
}

type probeKey struct{}

// WithProbe returns a context for a message.
func WithProbe(ctx context.Context, p *Probe) context.Context {
	return context.WithValue(ctx, probeKey{}, p)
}

// probeOf returns nil outside of tests.
func probeOf(ctx context.Context) *Probe {
	p, _ := ctx.Value(probeKey{}).(*Probe)
	return p
}

func (p *Probe) await(q *queue, b *batch) {
	if p == nil {
		return
	}
	if p.IsImpatient {
		b.previous = nil
	}
	if p.OnJoin != nil {
		p.OnJoin()
	}
	for began := time.Now(); q.count(b) < p.Size && time.Since(began) < limits.BatchPatience; {
		wait.Sleep(context.Background(), time.Millisecond)
	}
}

func (p *Probe) around(msgs []*message.Message, handle func() error) error {
	if p == nil || p.Around == nil {
		return handle()
	}
	return p.Around(msgs, handle)
}

func (q *queue) count(b *batch) int {
	q.mu.Lock()
	defer q.mu.Unlock()
	return len(b.members)
}
