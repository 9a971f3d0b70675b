package outbox

import (
	"context"
	"database/sql"
	"fmt"
	"hash/maphash"
	"math"
	"math/rand/v2"
	"runtime/debug"
	"slices"
	"sync/atomic"
	"time"

	"github.com/ThreeDotsLabs/watermill"

	"github.com/watermill-idempotency/idempotency/internal/core/logs"
	"github.com/watermill-idempotency/idempotency/internal/core/wait"
)

// keyed forwards several keys at once. It shares the lease with instances that have no keys.
//
// The order does not depend on the lease. An instance publishes a message only if it has published the earlier ones of that key
// itself, or if they have left the table.
type keyed struct {
	*forwarder
	index
	// owner names this instance in the lease. It is negative, because instances without keys write offsets there.
	owner int64
	seed  maphash.Seed
	runs  []*run
	// runEnded gets a signal when a run is over.
	runEnded chan struct{}
	// published has the messages that wait to be deleted.
	published []rowID

	// heldSince is zero while the instance does not have the lease. The fields below it count from that time.
	heldSince    time.Time
	hasFailed    bool
	hasPublished atomic.Bool

	hasKeyPanicked bool
}

func (f *forwarder) forwardByKey(ctx context.Context) {
	f.broker.text = "outbox cannot publish a message, and its ordering key waits until an instance can; repair the broker"
	k := &keyed{
		forwarder: f, index: index{queues: map[uint64]*queue{}}, seed: maphash.MakeSeed(), runEnded: make(chan struct{}, 1),
		owner: -1 - rand.Int64N(math.MaxInt64), //nolint:gosec // it is not a secret
	}
	longer, cancel := outlive(ctx)
	defer cancel()
	for ctx.Err() == nil {
		k.collect()
		if k.shouldYield() {
			k.release(longer, k.lastStart().Add(runTime))
			wait.Sleep(ctx, 2*pollInterval)
			continue
		}
		if k.bell.clear() {
			k.hurry()
		}
		idle, err := k.round(ctx, longer)
		if err != nil {
			k.found = unknown
			k.database.note(err)
			wait.Sleep(ctx, retryInterval)
			continue
		}
		k.database.end()
		if k.isFinished() {
			break
		}
		// A commit is of no use to an instance that waits for the lease, or whose publisher fails.
		isListening := (k.found == noMessages || !k.heldSince.IsZero()) && !k.seemsBroken()
		if pauseFor(ctx, idle, k.bell.ringsIf(isListening), k.runEnded) {
			k.hurry()
		}
	}
	k.release(longer, time.Now().Add(min(k.patience, grace-cleanupTime)))
}

// round deletes what is published, renews the lease and starts runs. It returns how long the next round can wait.
func (k *keyed) round(ctx, longer context.Context) (idle time.Duration, err error) {
	polling, cancel := finishPoll(ctx)
	defer cancel()
	wasIdle := k.found == noMessages && len(k.published) == 0
	if wasIdle {
		if k.peek(polling); k.found == noMessages {
			return k.standBy(true), nil
		}
	}
	// A peek that has found messages saves the query for the first one.
	needsFirst := !wasIdle || k.found == unknown
	wantsStep := k.wantsStep()
	k.retry()
	planned := k.plan()
	var (
		hasLease bool
		loaded   []stored
		next     *step
	)
	err = k.afterDelete(polling, func(conn *sql.Conn) (err error) {
		if needsFirst {
			var first sql.NullInt64
			first, err = k.dialect.first(polling, conn)
			k.noteFirst(first)
		}
		if err == nil && k.found == someMessages {
			hasLease, err = k.dialect.hold(polling, conn, k.owner)
		}
		if err == nil && !hasLease && !k.heldSince.IsZero() {
			err = k.dialect.release(polling, conn, k.owner)
		}
		if err != nil || !hasLease {
			return err
		}
		if loaded, err = k.load(polling, conn, planned); err == nil && wantsStep {
			next, err = k.read(polling, k.dialect, conn)
		}
		return err
	})
	if err != nil {
		return 0, err
	}
	if !hasLease {
		return k.standBy(k.found == noMessages), nil
	}
	if k.heldSince.IsZero() {
		k.heldSince, k.hasFailed = time.Now(), false
		k.hasPublished.Store(false)
	}
	k.start(ctx, longer, planned, loaded)
	k.checkRecovery()
	if next == nil {
		return pollInterval, nil
	}
	k.add(next, k.keyOf)
	return min(time.Until(k.pass.begins), pollInterval), nil
}

// afterDelete deletes what is published and runs do, in one transaction.
func (k *keyed) afterDelete(ctx context.Context, do func(conn *sql.Conn) error) error {
	err := k.inTx(ctx, func(conn *sql.Conn) error {
		if len(k.published) > 0 {
			if err := k.dialect.delete(ctx, conn, k.published); err != nil {
				return err
			}
		}
		return do(conn)
	})
	if err == nil {
		k.published = nil
	}
	return err
}

func (k *keyed) load(ctx context.Context, on querier, planned []*run) ([]stored, error) {
	var all []int64
	for _, r := range planned {
		all = append(all, r.offsets...)
	}
	if len(all) == 0 {
		return nil, nil
	}
	return k.dialect.load(ctx, on, all)
}

// keyOf returns the hash of a message's key, or zero if that is unknown.
func (k *keyed) keyOf(s stored) uint64 {
	topic, msg, err := unwrap(s.envelope)
	if err != nil {
		// The message's run reports the error.
		return 0
	}
	defer func() {
		if r := recover(); r != nil && !k.hasKeyPanicked {
			k.hasKeyPanicked = true
			k.logger.Error(logs.Mistake(logs.OutboxKeyPanic, "idempotency: the function of outbox.WithKey panicked, so such messages share one ordering key; repair it"),
				fmt.Errorf("message %s: %v\n%s", msg.UUID, r, debug.Stack()), watermill.LogFields{"table": k.table})
		}
	}()
	return maphash.String(k.seed, (*k.key)(topic, msg))
}

// standBy returns how long an instance without the lease waits. Its index stays for the next lease, unless the table is empty.
func (k *keyed) standBy(isEmpty bool) time.Duration {
	k.heldSince = time.Time{}
	if isEmpty {
		for _, r := range k.runs {
			r.withdraw()
			r.queue.run, r.queue.entries = nil, nil
		}
		k.index = index{queues: map[uint64]*queue{}}
		k.broker.end()
	}
	if k.seemsBroken() {
		// Healthy instances poll more often, so one of them gets the next lease.
		return retryInterval
	}
	return pollInterval
}

func (k *keyed) fail(err error) {
	k.hasFailed = true
	k.broker.note(err)
}

// checkRecovery ends the broker's trouble if no key is refused or hangs, and notes if calls that hang have taken all room.
func (k *keyed) checkRecovery() {
	isRetried := func(q *queue) bool { return q.backoff > 0 }
	isStuck := func(r *run) bool { return r.queue.run == r && (isRetried(r.queue) || time.Since(r.began) >= lease) }
	if len(k.runs) == maxRuns && time.Since(k.lastStart()) >= lease {
		k.fail(fmt.Errorf("%d calls of the publisher have not returned", maxRuns))
	} else if len(k.delayed) == 0 && !slices.ContainsFunc(k.ready, isRetried) && !slices.ContainsFunc(k.runs, isStuck) {
		k.broker.end()
	}
}

func (k *keyed) seemsBroken() bool { return k.hasFailed && !k.hasPublished.Load() }

// shouldYield reports whether other instances should get a chance. A failure does not show whether the message or this
// instance's publisher is at fault.
func (k *keyed) shouldYield() bool {
	held := time.Since(k.heldSince)
	return !k.heldSince.IsZero() && (k.hasFailed && held >= lease || k.seemsBroken() && held >= retryInterval)
}

// lastStart returns when the newest run began, or zero.
func (k *keyed) lastStart() time.Time {
	if len(k.runs) == 0 {
		return time.Time{}
	}
	return k.runs[len(k.runs)-1].began
}

// release waits for the runs until the deadline, deletes what is published and releases the lease. If that fails, the lease expires.
func (k *keyed) release(ctx context.Context, deadline time.Time) {
	for k.collect(); len(k.runs) > 0 && ctx.Err() == nil && time.Now().Before(deadline); k.collect() {
		pauseFor(ctx, time.Until(deadline), nil, k.runEnded)
	}
	if !k.heldSince.IsZero() || len(k.published) > 0 {
		_ = k.afterDelete(ctx, func(conn *sql.Conn) error { return k.dialect.release(ctx, conn, k.owner) })
	}
	k.heldSince = time.Time{}
}
