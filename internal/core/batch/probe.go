package batch

import (
	"context"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/limits"
	"github.com/watermill-idempotency/idempotency/internal/core/wait"
)

// Probe lets tests put messages into one batch, which otherwise depends on timing. Each of the messages needs it in its context.
type Probe struct {
	// Size is the number of events that the batch waits for, at most for [limits.BatchPatience].
	Size int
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
	for began := time.Now(); p != nil && q.count(b) < p.Size && time.Since(began) < limits.BatchPatience; {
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
