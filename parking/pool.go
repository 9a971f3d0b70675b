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

const (
	// reservationPeriod is the minimum time that a connection stays reserved for a worker that's
	// between two events. The worker usually needs only a few statements to get its next event.
	//
	// Reservations don't need a timer to expire, because every poll updates the limiter.
	reservationPeriod = 500 * time.Millisecond

	// usageDecay is the time constant with which a handler's past use of connections is forgotten.
	// Without the decay, an old backlog would put the handler behind the others for hours.
	usageDecay = time.Minute
)

// poolLimiters is global because several handlers, and even several stores, can use one pool.
var poolLimiters registry[parked.Pool, *poolLimiter]

// poolLimiter limits how many of a pool's connections are used for retries, and divides them fairly
// among handlers. A [capacity] isn't enough for this, because a batch handler's concurrency is far
// larger than its pool. The limiter only counts connections, and never touches the pool itself.
//
// A free connection goes to the handler that has recently used the least connection time. If
// connections were granted in order of arrival, every fast retry would wait for a slow one. For the
// same reason, a handler briefly keeps a reservation on a connection that it has released, so that
// a heavier user can't take the connection while the next event is being fetched.
type poolLimiter struct {
	// size is the number of connections that retries may use.
	size int

	// mu guards the fields below, and the mutable fields of every share. Make all changes through
	// update. A capacity's mutex may be locked while mu is held, but not the other way around.
	mu        sync.Mutex
	shares    []*poolShare
	updatedAt time.Time
}

// poolShare is one subscription's handle on a [poolLimiter].
type poolShare struct {
	limiter       *poolLimiter
	capacityShare *capacityShare

	// unregister drops the share's reference in [poolLimiters].
	unregister func() (wasLast bool)

	// granted receives one value for each connection that's granted to a waiting retry.
	granted chan struct{}

	// hasEvents reports whether the latest poll found events that will need a connection.
	hasEvents bool

	// workers is the number of workers that the subscription's scheduler is running.
	workers int

	// waiting is the number of retries that are waiting for a connection.
	waiting int

	// inUse is the number of connections that have been granted and not yet released.
	inUse int

	// reserved is the number of connections kept free for workers that are between two events.
	reserved int

	// releasedAt is when the subscription last released a connection.
	releasedAt time.Time

	// usage is the time, in seconds, for which connections have recently been in use or reserved.
	usage float64
}

// joinPool returns a subscription's share of pool. The caller must call leave when the subscription
// ends.
func joinPool(pool parked.Pool, capacityShare *capacityShare) *poolShare {
	limiter, unregister := poolLimiters.join(pool, func() *poolLimiter {
		// Leave one connection for the broker's messages, unless it's the only one.
		return &poolLimiter{size: max(pool.Size-1, 1)}
	})

	share := &poolShare{
		limiter:       limiter,
		capacityShare: capacityShare,
		unregister:    unregister,
		granted:       make(chan struct{}, limiter.size),
	}
	limiter.update(func() {
		limiter.shares = append(limiter.shares, share)
	})
	return share
}

// acquire blocks until a retry has both a permit from its [capacity] and a connection, and reports
// whether it had to wait for the connection. The caller must call release when the attempt ends.
func (s *poolShare) acquire(ctx context.Context) (release func(), wasFull bool, err error) {
	releasePermit, err := s.capacityShare.acquire(ctx, fromRetry)
	if err != nil {
		return nil, false, err
	}

	s.requestConnection()
	select {
	case <-s.granted:
		return s.releaseFunc(releasePermit), false, nil
	default:
	}

	// Give up the permit while waiting, since the broker's messages may need it.
	releasePermit()
	select {
	case <-s.granted:
	case <-ctx.Done():
		s.cancelRequest()
		return nil, true, ctx.Err()
	}

	releasePermit, err = s.capacityShare.acquire(ctx, fromRetry)
	if err != nil {
		s.releaseConnection()
		return nil, true, err
	}
	return s.releaseFunc(releasePermit), true, nil
}

func (s *poolShare) requestConnection() {
	s.limiter.update(func() {
		s.waiting++
	})
}

// releaseFunc returns a function that releases a retry's connection and then its permit.
func (s *poolShare) releaseFunc(releasePermit func()) func() {
	return func() {
		s.releaseConnection()
		releasePermit()
	}
}

func (s *poolShare) releaseConnection() {
	s.limiter.update(func() {
		s.inUse--
		s.releasedAt = time.Now()
	})
}

// cancelRequest withdraws a request, or gives the connection back if one has been granted in the
// meantime.
func (s *poolShare) cancelRequest() {
	s.limiter.update(func() {
		select {
		case <-s.granted:
			s.inUse--
		default:
			s.waiting--
		}
	})
}

// setHasEvents and setWorkers are called after every poll. An update visits every share, so they skip
// it for an idle one. Only the scheduler's goroutine writes their fields.
func (s *poolShare) setHasEvents(hasEvents bool) {
	if hasEvents == s.hasEvents {
		return
	}

	s.limiter.update(func() {
		s.hasEvents = hasEvents
	})
}

func (s *poolShare) setWorkers(workers int) {
	// A share with workers needs the update, which makes its reservation expire.
	if workers == 0 && s.workers == 0 {
		return
	}

	s.limiter.update(func() {
		s.workers = workers
	})
}

// leave removes the subscription from the limiter.
func (s *poolShare) leave() {
	s.limiter.update(func() {
		s.limiter.shares = slices.DeleteFunc(s.limiter.shares, func(other *poolShare) bool {
			return other == s
		})
	})
	s.unregister()
}

// update applies a change under the lock, and then grants any connections that have become
// available.
func (l *poolLimiter) update(change func()) {
	l.mu.Lock()
	defer l.mu.Unlock()

	l.accrueUsageLocked()
	change()
	l.grantLocked()
}

// accrueUsageLocked charges each share for the connections it has had since the last update.
func (l *poolLimiter) accrueUsageLocked() {
	elapsed := time.Since(l.updatedAt).Seconds()
	l.updatedAt = time.Now()

	decay := math.Exp(-elapsed / usageDecay.Seconds())
	for _, share := range l.shares {
		share.usage = share.usage*decay + elapsed*float64(share.inUse+share.reserved)
	}
}

// grantLocked grants connections to waiting retries and updates the reservations, starting with the
// share that has the lowest usage.
func (l *poolLimiter) grantLocked() {
	slices.SortFunc(l.shares, func(a, b *poolShare) int {
		return cmp.Compare(a.usage, b.usage)
	})

	for _, share := range l.shares {
		for share.waiting > 0 && l.canGrantLocked(share) {
			share.waiting--
			share.inUse++

			// This can't block, since the channel has room for all of the limiter's connections.
			share.granted <- struct{}{}
		}

		// A reservation only holds against heavier users. They come later in this loop, so they see
		// the new value.
		share.reserved = l.reservationLocked(share)
	}
}

// reservationLocked returns the number of connections to keep free for share.
func (l *poolLimiter) reservationLocked(share *poolShare) int {
	if time.Since(share.releasedAt) >= reservationPeriod {
		return 0
	}

	// A worker that neither has a connection nor is waiting for one is between two events.
	activeWorkers := min(share.workers-share.waiting, l.size)
	return max(activeWorkers-share.inUse, 0)
}

// canGrantLocked reports whether share may have another connection.
func (l *poolLimiter) canGrantLocked(share *poolShare) bool {
	if !share.hasRoomLocked(l.shares, l.size) {
		return false
	}

	// Slow retries could also take every permit of a subscriber that several handlers share, so
	// apply the same rules among those handlers.
	scope := share.capacityShare.capacity
	var peers []*poolShare
	for _, other := range l.shares {
		if other.capacityShare.capacity == scope {
			peers = append(peers, other)
		}
	}
	return share.hasRoomLocked(peers, scope.concurrency())
}

// hasRoomLocked reports whether s may start another retry, given that shares, which include s, may
// run at most limit retries between them.
func (s *poolShare) hasRoomLocked(shares []*poolShare, limit int) bool {
	free := limit
	reservedByLighterUsers := 0
	for _, other := range shares {
		free -= other.inUse
		if other.usage < s.usage {
			reservedByLighterUsers += other.reserved
		}
	}

	if free == 1 && s.mustLeaveLastLocked(shares) {
		return false
	}
	return free > reservedByLighterUsers
}

// mustLeaveLastLocked reports whether s has to leave the last free connection to another share. A
// running retry can't be interrupted, so a handler that already has a connection doesn't get the
// last one while another handler may need its first.
func (s *poolShare) mustLeaveLastLocked(shares []*poolShare) bool {
	mayNeedFirst := func(other *poolShare) bool {
		return other.inUse == 0 && other.hasEvents
	}
	return s.inUse > 0 && slices.ContainsFunc(shares, mayNeedFirst)
}
