package outbox

import (
	"context"
	"sync"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/wait"
	"github.com/watermill-idempotency/idempotency/outbox/internal/dialect"
)

// loadedMessage is a message that a [run] may publish until it expires.
type loadedMessage struct {
	// Message is the zero value if the message has been deleted since it was indexed, or if it's
	// oversized.
	dialect.Message

	// entry identifies the message in the index, and has the size that counts toward the budget.
	entry dialect.Entry

	// expiresAt is when the message has to be read again, in case an operator has discarded it.
	expiresAt time.Time
}

// run publishes the loaded messages of one ordering key, in order. The main loop may add messages to
// it meanwhile, so that the key doesn't have to wait for the database.
type run struct {
	// These fields belong to the main loop. handed is how many of the queue's first entries the run has
	// been given, and hasRefused is set once it has turned one down for being closed.
	queue      *keyQueue
	handed     int
	hasRefused bool

	// ctx is canceled when the run is abandoned.
	ctx    context.Context //nolint:containedctx // Any of the senders may continue the run.
	cancel context.CancelFunc

	// The mutex of the [senders] guards the remaining fields.

	// messages are those that haven't been published yet.
	messages []loadedMessage

	// goesAlone is set if the first message must not share a batch. See [topicGates].
	goesAlone bool

	// sentAt is zero unless the first message is in flight.
	sentAt time.Time

	// isActive is set while the run has a sender or is waiting for one.
	isActive bool

	// isClosed is set once the run has dropped a message, so that no later one may follow.
	isClosed bool

	hasEnded bool
	err      error
}

// finishedMessage is a message that a run has published, or skipped because it's gone.
type finishedMessage struct {
	run         *run
	id          dialect.RowID
	isPublished bool
	took        time.Duration
}

// sendFunc publishes a message and then calls done, even if the publisher calls runtime.Goexit.
type sendFunc func(ctx context.Context, m loadedMessage, goesAlone bool, done func(isPublished bool, err error))

// senders are the goroutines that take turns publishing the next message of each run. They never touch
// the index, and only record their progress for the [keyedForwarder]'s main loop to collect.
type senders struct {
	// limit is how many messages can be in flight at once.
	limit int
	send  sendFunc

	// stop keeps further messages from being sent once it's closed.
	stop <-chan struct{}

	// progressed wakes the main loop.
	progressed chan struct{}

	mu sync.Mutex

	goroutines int
	isGrowing  bool
	waiting    []*run
	load       load

	// lastSentAt is when the latest call to the publisher began.
	lastSentAt time.Time

	// finished and idle hold the progress that hasn't been collected.
	finished []finishedMessage
	idle     []*run
}

// load is the work that the senders have.
type load struct {
	// runs counts the active runs, including abandoned ones whose publisher hasn't returned.
	runs int

	messages   int
	smallBytes int
	largeBytes int
}

// add counts a message n times, so -1 removes it.
func (l *load) add(e dialect.Entry, n int) {
	l.messages += n
	if isLarge(e) {
		l.largeBytes += n * e.Size
	} else {
		l.smallBytes += n * e.Size
	}
}

func (s *senders) currentLoad() load {
	s.mu.Lock()
	defer s.mu.Unlock()

	return s.load
}

// add appends a message to a run, unless the run is closed.
func (s *senders) add(r *run, m loadedMessage) (ok bool) {
	s.mu.Lock()
	defer s.mu.Unlock()

	if r.isClosed {
		return false
	}
	r.messages = append(r.messages, m)
	s.load.add(m.entry, 1)

	if !r.isActive {
		r.isActive = true
		s.load.runs++
		s.waiting = append(s.waiting, r)
		s.growLocked()
	}
	return true
}

// growLocked starts a goroutine if a run is waiting for one. That goroutine starts the next, since the
// main loop would otherwise have to wait its turn behind hundreds of them.
func (s *senders) growLocked() {
	if len(s.waiting) == 0 || s.isGrowing || s.goroutines == s.limit {
		return
	}
	s.goroutines++
	s.isGrowing = true

	go func() {
		s.mu.Lock()
		s.isGrowing = false
		s.mu.Unlock()

		s.work()
	}()
}

// collect returns the messages that have finished since the last call, and the runs that have ended.
func (s *senders) collect() (finished []finishedMessage, ended []*run) {
	s.mu.Lock()
	defer s.mu.Unlock()

	for _, r := range s.idle {
		// A run that had run out of messages may have been given more since.
		if !r.isActive && !r.hasEnded {
			r.hasEnded = true
			ended = append(ended, r)
		}
	}

	finished = s.finished
	s.finished, s.idle = nil, nil
	return finished, ended
}

// inFlight returns the message that a run is publishing and when that began, or zero values.
func (s *senders) inFlight(r *run) (dialect.RowID, time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()

	if r.sentAt.IsZero() {
		return dialect.RowID{}, time.Time{}
	}
	return r.messages[0].entry.RowID, r.sentAt
}

// lastSend returns when the latest call to the publisher began, and whether every sender is busy.
func (s *senders) lastSend() (at time.Time, areAllBusy bool) {
	s.mu.Lock()
	defer s.mu.Unlock()

	return s.lastSentAt, s.goroutines == s.limit
}

// close drops a run's messages, apart from one that's in flight.
func (s *senders) close(r *run) {
	s.mu.Lock()
	defer s.mu.Unlock()

	s.closeLocked(r)
}

// closeIfExpired frees the memory of messages that have expired behind a slow or hanging call.
func (s *senders) closeIfExpired(r *run, now time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()

	if unsent := r.unsent(); len(unsent) > 0 && !now.Before(unsent[0].expiresAt) {
		s.closeLocked(r)
	}
}

func (s *senders) closeLocked(r *run) {
	unsent := r.unsent()
	for _, m := range unsent {
		s.load.add(m.entry, -1)
	}
	clear(unsent)

	r.messages = r.messages[:len(r.messages)-len(unsent)]
	r.isClosed = true
}

func (r *run) unsent() []loadedMessage {
	if r.sentAt.IsZero() {
		return r.messages
	}
	return r.messages[1:]
}

// work publishes messages until no run is waiting.
func (s *senders) work() {
	hasReturned := false
	defer func() {
		// The publisher has called runtime.Goexit.
		if !hasReturned {
			go s.work()
		}
	}()

	for {
		r, m, goesAlone := s.takeNext()
		if r == nil {
			hasReturned = true
			return
		}
		s.send(r.ctx, m, goesAlone, func(isPublished bool, err error) { s.finish(r, isPublished, err) })
	}
}

// takeNext marks the next waiting run's first message as in flight. If there is none, the calling
// goroutine must end.
func (s *senders) takeNext() (_ *run, _ loadedMessage, goesAlone bool) {
	s.mu.Lock()
	defer s.mu.Unlock()

	for len(s.waiting) > 0 {
		r := s.waiting[0]
		s.waiting[0] = nil
		s.waiting = s.waiting[1:]

		now := time.Now()
		if len(r.messages) > 0 && now.Before(r.messages[0].expiresAt) && !wait.IsClosed(s.stop) {
			r.sentAt, s.lastSentAt = now, now
			s.growLocked()
			return r, r.messages[0], r.goesAlone
		}
		s.closeLocked(r)
		s.deactivateLocked(r)
	}

	s.goroutines--
	return nil, loadedMessage{}, false
}

// finish records the result of a run's first message. After a success, the run goes to the back of the
// line, so that busy keys don't hold up the others.
func (s *senders) finish(r *run, isPublished bool, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()

	took := time.Since(r.sentAt)
	r.sentAt = time.Time{}

	if err != nil {
		r.err = err
		s.closeLocked(r)
		s.deactivateLocked(r)
		return
	}

	entry := r.messages[0].entry
	r.messages[0] = loadedMessage{}
	r.messages = r.messages[1:]
	r.goesAlone = false
	s.load.add(entry, -1)
	s.finished = append(s.finished, finishedMessage{run: r, id: entry.RowID, isPublished: isPublished, took: took})

	if len(r.messages) == 0 {
		s.deactivateLocked(r)
		return
	}
	s.waiting = append(s.waiting, r)
	notify(s.progressed)
}

func (s *senders) deactivateLocked(r *run) {
	r.isActive = false
	s.load.runs--
	s.idle = append(s.idle, r)
	notify(s.progressed)
}
