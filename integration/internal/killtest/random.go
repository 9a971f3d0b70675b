package killtest

import (
	"context"
	"math/rand/v2"
	"sync"
	"time"
)

// Random makes the choices that follow from the flag -seed. It is safe for concurrent use.
type Random struct{ *rand.Rand }

// Duration returns a time that is shorter than longest.
func (r Random) Duration(longest time.Duration) time.Duration {
	return time.Duration(r.Int64N(int64(longest)))
}

// Sleep waits for a random time that is shorter than longest, or until ctx ends. It reports whether the time has passed.
func (r Random) Sleep(ctx context.Context, longest time.Duration) bool {
	select {
	case <-time.After(r.Duration(longest)):
		return true
	case <-ctx.Done():
		return false
	}
}

// A seed is the flag and the number of a sequence. Each test, loop and process has its own sequence, so that the scheduler cannot
// change who gets which choice.
type seed [2]uint64

func (s seed) derive(n uint64) seed { return seed{s[0], s[1] + n} }

func (s seed) random() Random {
	return Random{rand.New(&lockedSource{source: rand.NewPCG(s[0], s[1])})}
}

type lockedSource struct {
	mu     sync.Mutex
	source rand.Source
}

// Uint64 implements [rand.Source].
func (s *lockedSource) Uint64() uint64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.source.Uint64()
}
