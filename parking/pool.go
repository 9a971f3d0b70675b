package parking

import (
	"cmp"
	"context"
	"math"
	"slices"
	"sync"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/parked"
)

// pools has the retries on each pool, because several handlers and stores may use one.
var pools shared[parked.Pool, *connections]

// connections bounds the retries on a pool. A [capacity] is not enough, because that of a batch handler is far above the size of its
// pool. The handler that has used the least time goes first. In the order of arrival, each quick retry would wait for a slow one.
type connections struct {
	mu        sync.Mutex
	size      int
	users     []*user
	changedAt time.Time
}

// user is a subscription on a pool. Its scheduler sets workers and hasEvents at each poll, so [keepFor] needs no timer.
type user struct {
	*connections
	share     *share
	granted   chan struct{}
	hasEvents bool
	// kept counts the connections that stay free for workers between two events.
	workers, held, waiting, kept int
	returnedAt                   time.Time
	// used has the recent seconds of all held and kept connections.
	used float64
}

// joinPool lets retries use all connections but one, which stays free for the broker's messages. They share a pool that has only one.
func joinPool(pool parked.Pool, s *share) (u *user, leave func()) {
	c, leavePool := pools.join(pool, func() *connections { return &connections{size: max(pool.Size-1, 1)} })
	u = &user{connections: c, share: s, granted: make(chan struct{}, c.size)}
	c.change(func() { c.users = append(c.users, u) })
	return u, func() {
		c.change(func() { c.users = slices.DeleteFunc(c.users, func(other *user) bool { return other == u }) })
		leavePool()
	}
}

// take waits for a permit and a connection. The caller must call done, even after an error.
func (u *user) take(ctx context.Context) (done func(), wasFull bool, err error) {
	release, err := u.share.take(ctx, true)
	u.change(func() { u.waiting++ })
	select {
	case <-u.granted:
	default:
		// The broker's messages may need the permit meanwhile.
		release()
		select {
		case <-u.granted:
		case <-ctx.Done():
			return func() { u.change(u.withdraw) }, true, ctx.Err()
		}
		wasFull = true
		release, err = u.share.take(ctx, true)
	}
	return func() { u.change(func() { u.held, u.returnedAt = u.held-1, time.Now() }); release() }, wasFull, err
}

// withdraw ends a wait, whose connection may have been granted meanwhile.
func (u *user) withdraw() {
	select {
	case <-u.granted:
		u.held--
	default:
		u.waiting--
	}
}

// change runs do under the lock, and then grants the connections that fit.
func (c *connections) change(do func()) {
	c.mu.Lock()
	defer c.mu.Unlock()
	passed := time.Since(c.changedAt).Seconds()
	c.changedAt = time.Now()
	for _, u := range c.users {
		u.used = u.used*math.Exp(-passed/usageMemory.Seconds()) + passed*float64(u.held+u.kept)
	}
	do()
	slices.SortFunc(c.users, func(a, b *user) int { return cmp.Compare(a.used, b.used) })
	for _, u := range c.users {
		// Slow retries can also take all permits of a subscriber that several handlers share.
		for u.waiting > 0 && u.fits(c.size, nil) && u.fits(u.share.atOnce(), u.share.capacity) {
			u.waiting, u.held = u.waiting-1, u.held+1
			u.granted <- struct{}{}
		}
		if u.kept = 0; time.Since(u.returnedAt) < keepFor {
			u.kept = max(min(u.workers-u.waiting, c.size)-u.held, 0)
		}
	}
}

// fits reports whether a further retry may run if at most room retries may run at once. Unless only is nil, it counts only the users
// of that capacity.
func (u *user) fits(room int, only *capacity) bool {
	var kept, last int
	for _, other := range u.users {
		if only != nil && other.share.capacity != only {
			continue
		}
		if room -= other.held; other.used < u.used {
			kept += other.kept
		}
		// A running retry cannot be interrupted, so no handler gets the last connection as its second while another may need a first.
		if u.held > 0 && other.held == 0 && other.hasEvents {
			last = 1
		}
	}
	return room > max(kept, last)
}
