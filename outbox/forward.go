package outbox

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"runtime/debug"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/limits"
	"github.com/watermill-idempotency/idempotency/internal/core/logs"
	"github.com/watermill-idempotency/idempotency/internal/core/wait"
	"github.com/watermill-idempotency/idempotency/internal/tables/outboxes"
)

const (
	// pollInterval is the pause after Forward has found nothing.
	pollInterval = 200 * time.Millisecond
	// distrustInterval is the time between two idle polls that use a transaction. A single statement may get a stale answer for
	// good, for example in a session that the service has left in a transaction.
	distrustInterval = 10 * time.Second
	// retryInterval is the pause after a failure.
	retryInterval = time.Second

	// lease is how long other instances wait for one that has crashed or whose publisher hangs. It is renewed three times as often.
	lease       = 10 * time.Second
	maxRenewals = 2

	// A batch is the messages under one lease, which are in memory together. A message above maxBytes is a batch of its own.
	maxMessages = 100
	maxBytes    = 8 << 20

	// slow is the time for a message after which other instances go first. A healthy broker is much faster.
	slow = time.Second

	// grace is how long the outbox may take when the service stops.
	grace = limits.OutboxGrace
	// cleanupTime is the last part of the grace, in which no message is on its way. It is for the database.
	cleanupTime = time.Second
)

// Forward forwards stored messages like [Publisher.Start], but blocks until ctx is canceled and then returns nil. Any
// remaining messages stay in the table. If logger is nil, Forward uses the logger set by [WithLogger].
//
// Deprecated: Pass your broker's publisher and the same options to [OpenPublisher] or [NewPublisher], then call
// [Publisher.Start] and [Publisher.Shutdown]. Note that Shutdown closes the broker's publisher. The table doesn't
// change, so old and new instances can run side by side.
func (o *Outbox) Forward(ctx context.Context, to message.Publisher, logger watermill.LoggerAdapter) error {
	o.newForwarder(to, logger, grace).forward(outsideHandler(ctx))
	return nil
}

func (o *Outbox) newForwarder(to message.Publisher, logger watermill.LoggerAdapter, patience time.Duration) *forwarder {
	if logger == nil {
		logger = watermill.NewSlogLogger(logs.To(o.logger))
	}
	log := &troubleLog{logger: logger, table: o.table}
	return &forwarder{
		Outbox: o, to: to, logger: logger, bell: newBell(), patience: patience, trustedUntil: time.Now().Add(distrustInterval),
		database: trouble{troubleLog: log, text: "outbox cannot use its table; repair the database"},
		broker:   trouble{troubleLog: log, text: "outbox cannot publish its next message, and all its topics wait until an instance can; repair the broker"},
	}
}

type forwarder struct {
	*Outbox
	to               message.Publisher
	logger           watermill.LoggerAdapter
	database, broker trouble
	bell             *bell
	// patience is how long a message may still take after the forwarder's context has ended.
	patience time.Duration
	// until is the offset of the last message that the forwarder must see leave. If it is zero, the forwarder never finishes.
	until int64
	// found is the result of the last poll.
	found finding
	// trustedUntil is the time of the next poll that must use a transaction.
	trustedUntil time.Time
	// refused is the offset of the message that the broker has refused.
	refused int64
	// failure is the error of the publisher's last call.
	failure error
	// isSlow reports whether that call was slow.
	isSlow bool
	// seen is the offset of the message that was first at the last poll.
	seen int64
}

// finding is what a poll has learnt about the table.
type finding uint8

const (
	// unknown holds before the first poll, and after one that has failed.
	unknown finding = iota
	noMessages
	someMessages
)

func (f *forwarder) forward(ctx context.Context) {
	defer f.register()()
	if f.key != nil && *f.key != nil {
		f.forwardByKey(ctx)
		return
	}
	for ctx.Err() == nil {
		f.bell.clear()
		pause := f.forwardBatch(ctx)
		if f.isFinished() {
			return
		}
		// Each other pause has a reason that a commit does not remove.
		pauseFor(ctx, pause, f.bell.ringsIf(f.found == noMessages && pause == pollInterval), nil)
	}
}

// forwardBatch publishes the next messages and returns how long to wait afterwards.
//
// No transaction is open while the broker works. A lease keeps other instances from publishing the same messages. Nothing but
// that depends on it: each instance begins with the first message and deletes only what it has published.
func (f *forwarder) forwardBatch(ctx context.Context) time.Duration {
	next, err := f.take(ctx)
	if err != nil {
		f.found = unknown
		f.database.note(err)
		return retryInterval
	}
	f.database.end()
	if len(next) > 0 {
		f.publishAll(ctx, next)
	}
	switch {
	case f.failure != nil:
		// Healthy instances poll more often, so one of them gets the next lease.
		return retryInterval
	case len(next) == 0 && f.isSlow:
		return 2 * pollInterval
	case len(next) == 0:
		return pollInterval
	}
	return 0
}

// publishAll publishes messages until one fails or the time is up, and releases the lease.
func (f *forwarder) publishAll(ctx context.Context, next []stored) {
	var published []rowID
	hasLease := true
	releaseLease := func() {
		if len(published) > 0 {
			f.delete(ctx, published)
		} else if hasLease {
			f.setLease(ctx, next[0], 0)
		}
		published, hasLease = nil, false
	}
	defer releaseLease()

	began := time.Now()
	for _, s := range next {
		if ctx.Err() != nil || time.Since(began) >= outboxes.FreshFor {
			return
		}
		called := time.Now()
		f.failure = f.publish(ctx, s, next[0], releaseLease)
		f.isSlow = time.Since(called) >= slow
		if f.failure != nil {
			f.refused, f.seen = s.offset, s.offset
			f.broker.note(messageError{s.offset, f.failure})
			return
		}
		published = append(published, s.rowID)
	}
}

// rowID identifies a message even if its offset repeats. Package outboxes explains the stamp.
type rowID struct{ offset, stamp int64 }

// stored is a message in the table.
type stored struct {
	rowID
	envelope []byte
}

// take leases the next batch and returns its messages, or none.
func (f *forwarder) take(ctx context.Context) (next []stored, err error) {
	ctx, cancel := finishPoll(ctx)
	defer cancel()
	if f.peek(ctx); f.found == noMessages {
		f.noteProgress(sql.NullInt64{})
		return nil, nil
	}
	// The first offset matters only after trouble and at Shutdown. At other times, the peek replaces its query, so a batch costs no more.
	hasTrouble := f.found == unknown || f.failure != nil || f.isSlow || !f.broker.since.IsZero()
	err = f.inTx(ctx, func(conn *sql.Conn) (err error) {
		if hasTrouble || f.until > 0 {
			first, err := f.dialect.first(ctx, conn)
			if err != nil {
				return err
			}
			if standsBy := f.noteProgress(first); standsBy || !first.Valid || f.isFinished() {
				return nil
			}
		}
		next, err = f.dialect.take(ctx, conn)
		return err
	})
	return next, err
}

// finishPoll returns a context that lets a poll end by itself. Nobody would release a lease whose COMMIT was cut off, and Shutdown
// would wait behind it.
func finishPoll(ctx context.Context) (context.Context, context.CancelFunc) {
	return wait.Outlast(ctx, ctx.Done(), cleanupTime)
}

// noteProgress compares the first message with that of the last poll, and logs what has changed. It reports whether this instance
// leaves the messages to others.
func (f *forwarder) noteProgress(first sql.NullInt64) (standsBy bool) {
	if !first.Valid || first.Int64 > f.refused {
		f.broker.end()
	}
	// Each lease of an instance with a broken or slow publisher would hold up the others.
	standsBy = (f.failure != nil || f.isSlow) && first.Int64 != f.seen
	if standsBy && f.failure != nil && f.seen == f.refused {
		f.logger.Info("idempotency: outbox stands by while other instances publish, or for a second after a discard",
			watermill.LogFields{"table": f.table, "failure": f.failure})
	}
	f.noteFirst(first)
	return standsBy
}

// peek polls with one statement, unless the last poll has failed or a transaction is due.
//
// That statement lacks the settings of the outbox's transactions, so its error means nothing. A transaction follows, which either works
// or names the trouble and replaces the session.
func (f *forwarder) peek(ctx context.Context) {
	if time.Now().After(f.trustedUntil) {
		f.found, f.trustedUntil = unknown, time.Now().Add(distrustInterval)
	}
	if f.found == unknown {
		return
	}
	switch hasMessages, err := f.hasMessages(ctx); {
	case err != nil:
		f.found = unknown
	case hasMessages:
		f.found = someMessages
	default:
		f.found = noMessages
	}
}

func (f *forwarder) noteFirst(first sql.NullInt64) {
	f.found, f.seen = noMessages, first.Int64
	if first.Valid {
		f.found = someMessages
	}
}

// isFinished reports whether all messages have left that Shutdown waits for.
func (f *forwarder) isFinished() bool {
	return f.until > 0 && (f.found == noMessages || f.seen > f.until)
}

// setLease makes the lease on the batch that begins with first expire after d. If that fails, other instances may publish the same
// messages.
func (f *forwarder) setLease(ctx context.Context, first stored, d time.Duration) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), lease/3)
	defer cancel()
	_ = f.inTx(ctx, func(conn *sql.Conn) error { return f.dialect.setLease(ctx, conn, first.offset, d) })
}

// delete deletes what is published. It goes on until it succeeds, because the next batch would publish the same messages.
func (f *forwarder) delete(ctx context.Context, published []rowID) {
	for {
		longer, cancel := outlive(ctx)
		err := f.inTx(longer, func(conn *sql.Conn) error { return f.dialect.delete(longer, conn, published) })
		cancel()
		if err == nil || ctx.Err() != nil {
			return
		}
		f.database.note(err)
		wait.Sleep(ctx, retryInterval)
	}
}

// publish publishes a message. If that takes long, it renews the lease on the first message of the batch, and later releases
// it. It still waits for the publisher, because a time limit would keep a slow message from ever going out.
func (f *forwarder) publish(ctx context.Context, s, first stored, releaseLease func()) error {
	topic, msg, err := unwrap(s.envelope)
	if err != nil {
		return fmt.Errorf("message number %d is corrupt: %w", s.offset, err)
	}
	ctx, cancel := wait.Outlast(ctx, ctx.Done(), f.patience)
	defer cancel()
	needed, withdraw := context.WithCancel(ctx)
	defer withdraw()
	msg.SetContext(needed)
	answer := f.send(topic, msg)

	renewal := time.NewTicker(lease / 3)
	defer renewal.Stop()
	for renewals := 0; ; renewals++ {
		select {
		case err = <-answer:
		case <-ctx.Done():
			err = ctx.Err()
		case <-renewal.C:
			switch {
			case renewals < maxRenewals:
				f.setLease(ctx, first, lease)
			case renewals == maxRenewals:
				releaseLease()
			}
			if f.isGone(ctx, s) {
				withdraw()
			}
			f.broker.note(messageError{s.offset, fmt.Errorf("message %s to topic %q: the publisher has not returned", msg.UUID, topic)})
			continue
		}
		if err != nil {
			err = fmt.Errorf("message %s to topic %q: %w", msg.UUID, topic, err)
		}
		return err
	}
}

// send calls the publisher in a goroutine, which the publisher may end.
func (f *forwarder) send(topic string, msg *message.Message) <-chan error {
	answer := make(chan error, 1)
	go func() {
		err := errors.New("the publisher has ended its goroutine")
		defer func() {
			if r := recover(); r != nil {
				err = fmt.Errorf("the publisher panicked: %v\n%s", r, debug.Stack())
			}
			answer <- err
		}()
		err = f.to.Publish(topic, msg)
	}()
	return answer
}

// isGone reports whether the message is known to have left the table.
func (f *forwarder) isGone(ctx context.Context, s stored) bool {
	ctx, cancel := context.WithTimeout(ctx, lease/3)
	defer cancel()
	var first sql.NullInt64
	err := f.inTx(ctx, func(conn *sql.Conn) (err error) {
		first, err = f.dialect.first(ctx, conn)
		return err
	})
	return err == nil && (!first.Valid || first.Int64 > s.offset)
}

// outlive returns a context that ends some time after ctx.
func outlive(ctx context.Context) (context.Context, context.CancelFunc) {
	return wait.Outlast(ctx, ctx.Done(), grace)
}
