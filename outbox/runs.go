package outbox

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/tables/outboxes"
)

const (
	// maxRuns is how many keys are published at once.
	maxRuns = 128

	// A run has up to runMessages messages with up to runBytes, and begins none after runTime.
	runMessages = 16
	runBytes    = maxBytes / maxRuns
	runTime     = outboxes.FreshFor

	// A message above runBytes is a run of its own. Such runs share maxLargeBytes, so one that hangs takes no room from small ones.
	maxLargeBytes = 32 << 20

	// maxBackoff is the longest wait of a refused key. It applies only while thousands are refused.
	maxBackoff = 30 * time.Second
)

// run publishes the first messages of a queue, one after another.
type run struct {
	queue   *queue
	offsets []int64
	// messages has a zero value for each offset that has left the table since the last pass.
	messages   []stored
	largeBytes int
	began      time.Time
	withdraw   func()
	// published counts the messages that need no further attempt, and collected those of them that the forwarder has noted.
	published atomic.Int32
	collected int32
	// err may be read after isOver is true.
	err    error
	isOver atomic.Bool
}

func (q *queue) isLarge() bool { return len(q.entries) > 0 && q.entries[0].size > runBytes }

// plan returns the runs that there is room for.
func (k *keyed) plan() (planned []*run) {
	largeBytes := 0
	for _, r := range k.runs {
		largeBytes += r.largeBytes
	}
	for _, q := range k.ready {
		if len(k.runs)+len(planned) == maxRuns {
			break
		}
		size := 0
		if q.isLarge() {
			// A message counts even if it must wait. Otherwise, smaller ones could pass it without end.
			size = q.entries[0].size
			if largeBytes += size; largeBytes > max(maxLargeBytes, size) {
				continue
			}
		}
		planned = append(planned, &run{queue: q, offsets: fit(q.entries, runMessages, runBytes), largeBytes: size})
	}
	return planned
}

// start starts the runs. Their messages' contexts end with longer.
func (k *keyed) start(ctx, longer context.Context, planned []*run, loaded []stored) {
	byID := make(map[rowID]stored, len(loaded))
	for _, s := range loaded {
		byID[s.rowID] = s
	}
	for _, r := range planned {
		r.messages = make([]stored, len(r.offsets))
		for i := range r.offsets {
			r.messages[i] = byID[r.queue.entries[i].rowID]
		}
		needed, withdraw := context.WithCancel(longer)
		r.queue.run, r.began, r.withdraw = r, time.Now(), withdraw
		go func() {
			defer withdraw()
			r.err = k.publishRun(ctx, needed, r)
			r.isOver.Store(true)
			signal(k.runEnded)
		}()
	}
	k.runs = append(k.runs, planned...)
	k.ready = slices.DeleteFunc(k.ready, func(q *queue) bool { return q.run != nil })
}

func (k *keyed) publishRun(ctx, needed context.Context, r *run) error {
	for i, s := range r.messages {
		if ctx.Err() != nil || needed.Err() != nil || i > 0 && time.Since(r.began) >= runTime {
			break
		}
		if s.offset != 0 {
			topic, msg, err := unwrap(s.envelope)
			if err != nil {
				return messageError{s.offset, fmt.Errorf("message number %d is corrupt: %w", s.offset, err)}
			}
			msg.SetContext(needed)
			if err := <-k.send(topic, msg); err != nil {
				return messageError{s.offset, fmt.Errorf("message %s to topic %q: %w", msg.UUID, topic, err)}
			}
			k.hasPublished.Store(true)
		}
		r.published.Add(1)
	}
	return nil //nolint:nilerr // A run that is stopped has not failed.
}

// collect notes how far the runs have come.
func (k *keyed) collect() {
	k.runs = slices.DeleteFunc(k.runs, func(r *run) bool {
		isOver := r.isOver.Load()
		for ; r.collected < r.published.Load(); r.collected++ {
			if id := r.messages[r.collected].rowID; id.offset != 0 {
				k.published = append(k.published, id)
			}
			k.remove(r.queue, r.offsets[r.collected])
		}
		switch {
		case r.queue.run != r:
		case isOver:
			k.requeue(r.queue, r.err)
		case time.Since(r.began) >= lease && int(r.collected) < len(r.offsets):
			k.fail(messageError{r.offsets[r.collected], errors.New("the publisher has not returned")})
		}
		return isOver
	})
}

func (k *keyed) requeue(q *queue, err error) {
	q.run = nil
	switch {
	case err != nil:
		k.fail(err)
		// The waits grow only as far as needed for about maxRuns retries a second.
		q.backoff = max(retryInterval, min(2*q.backoff, time.Duration(len(k.delayed))*time.Second/maxRuns, maxBackoff))
		q.retryAt, k.delayed = time.Now().Add(q.backoff), append(k.delayed, q)
	case len(q.entries) == 0:
		delete(k.queues, q.key)
	default:
		q.backoff, k.ready = 0, append(k.ready, q)
	}
}

// retry makes refused keys ready, but only so many that new keys do not wait long behind them.
func (k *keyed) retry() {
	if !k.wantsKeys() {
		return
	}
	now, most := time.Now(), len(k.ready)+maxRuns
	k.delayed = slices.DeleteFunc(k.delayed, func(q *queue) bool {
		isDue := len(k.ready) < most && now.After(q.retryAt)
		if isDue {
			k.ready = append(k.ready, q)
		}
		return isDue
	})
}
