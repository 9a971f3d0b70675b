package kafkamessage

import (
	"context"
	"strconv"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/contract"
)

func TestSubscriptionsShareOneLimit(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const n, topics, events = 2, 3, 100
		subscriber := newSubscriber(t, n, nil)
		running := make(chan *message.Message, topics*events)
		for range topics {
			f, end := subscribe(t, subscriber, &checkpoint{})
			defer end()
			for offset := range events {
				f.publish(int64(offset), strconv.Itoa(offset%2))
			}
			go func() {
				for range events {
					running <- <-f.messages
				}
			}()
		}

		most := 0
		for range topics * events {
			synctest.Wait()
			most = max(most, len(running))
			(<-running).Ack()
		}

		require.Equal(t, n, most)
	})
}

// The other topic does not wait until the handlers look stalled, because a topic that is only slow never does.
func TestASlowTopicLeavesASlotToTheOthers(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		subscriber := newSubscriber(t, 4, nil)
		slow, endSlow := subscribe(t, subscriber, &checkpoint{})
		defer endSlow()
		healthy, endHealthy := subscribe(t, subscriber, &checkpoint{})
		defer endHealthy()
		synctest.Wait()
		began := time.Now()
		for offset := range 800 {
			slow.publish(int64(offset), strconv.Itoa(offset%16))
		}
		next := func(f *fake) (msg *message.Message) {
			select {
			case msg = <-f.messages:
			case <-time.After(time.Minute):
			}
			require.Zero(t, time.Since(began), "a topic waits for a slot")
			return msg
		}
		running := []*message.Message{next(slow), next(slow), next(slow)}

		for offset := range int64(50) {
			healthy.publish(offset, "p")
			next(healthy).Ack()
			running[0].Ack()
			running = append(running[1:], next(slow))
		}
	})
}

// An event that hangs in the reserved slot would leave its topic none, once other topics hold all shared slots.
func TestAFreeSharedSlotSparesTheReservedOne(t *testing.T) {
	t.Parallel()
	all := &slotPool{taken: make(chan struct{}, 2), freeReserved: make(chan struct{}, 1)}
	all.taken <- struct{}{}
	all.freeReserved <- struct{}{}
	partition := newPartitionSlots(all, make(chan struct{}, 1))

	for range 100 {
		release := partition.acquire(t.Context())

		require.Len(t, all.freeReserved, 1)
		release()
	}
}

func TestRemainingTopicsKeepTheirReservedSlots(t *testing.T) {
	t.Parallel()

	// Eight slots allow three reservations, so a fourth topic gets one only when another ends.
	for _, topics := range []int{3, 4} {
		for ending := range topics {
			synctest.Test(t, func(t *testing.T) {
				pool := newSlotPool(8)
				var cancels []context.CancelFunc
				for range topics {
					ctx, cancel := context.WithCancel(t.Context())
					cancels = append(cancels, cancel)
					go pool.holdReservation(ctx)
					synctest.Wait()
				}
				require.Len(t, pool.freeReserved, 3)

				cancels[ending]()
				synctest.Wait()

				require.Len(t, pool.freeReserved, topics-1, "after topic %d of %d ended", ending+1, topics)
				require.Len(t, pool.taken, topics-1)
			})
		}
	}
}

func TestSubscriptionEndsWhileAnotherRoutersEventHasItsSlot(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		pool := newSlotPool(4)
		ctx, cancel := context.WithCancel(t.Context())
		var subscriptions sync.WaitGroup
		subscriptions.Go(func() { pool.holdReservation(ctx) })
		subscriptions.Go(func() { pool.holdReservation(ctx) })
		<-pool.freeReserved

		cancel()
		subscriptions.Wait()

		pool.freeReserved <- struct{}{}
		synctest.Wait()
		require.Empty(t, pool.taken)
		require.Empty(t, pool.reservations)
	})
}

func TestAnotherBrokersBacklogIsNoStall(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		limit := &contract.Limit{Slots: make(chan struct{}, 1)}
		pool := slotPoolOf(limit)
		require.Same(t, pool, slotPoolOf(limit))
		newPartitionSlots(pool, make(chan struct{}, 1)).acquire(t.Context())()

		limit.Slots <- struct{}{}
		<-time.After(stallTimeout)
		limit.Taken.Add(1)
		require.False(t, pool.isStalled())

		<-time.After(stallTimeout)
		require.True(t, pool.isStalled())
	})
}
