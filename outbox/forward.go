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
)

const (
	pollInterval  = 200 * time.Millisecond // after Forward has found nothing
	retryInterval = time.Second            // after something has failed

	// lease is how long other instances wait for one that has crashed or whose publisher hangs. It is renewed three times as often.
	lease       = 10 * time.Second
	maxRenewals = 2

	// The messages of a turn are in memory together. A larger one has a turn of its own.
	maxMessages = 100
	maxBytes    = 8 << 20

	// silence is how long trouble lasts before it is logged.
	silence = 10 * time.Second

	// grace is how long the message on its way may take when the service stops. Docker kills it after 10 seconds.
	grace = 5 * time.Second
)

// Forward publishes the stored messages to their topics, in order, and deletes them. While the broker or the database is down,
// it tries again every second. If that lasts for 10 seconds, Forward logs the reason once, and once when it is over. A nil
// logger stands for the default of log/slog.
//
// All messages of the outbox go to one publisher. For a second one, see [WithName].
//
// Any number of instances may call Forward. They take turns. An instance gives up its turn if its publisher fails or takes
// 10 seconds for a message. After a failure, it takes only messages that the others leave for a second.
//
// When ctx is done, Forward finishes the message on its way and returns nil. After 5 seconds, it ends the message's context and
// returns, and the next instance publishes that message again.
func (o *Outbox) Forward(ctx context.Context, to message.Publisher, logger watermill.LoggerAdapter) error {
	if logger == nil {
		logger = watermill.NewSlogLogger(nil)
	}
	ctx = outsideHandler(ctx)
	f := &forwarder{
		Outbox: o, to: to, logger: logger,
		database: trouble{logger: logger, table: o.table, text: "outbox cannot use its table; repair the database"},
		broker: trouble{logger: logger, table: o.table, text: "outbox cannot publish its next message, and all its topics wait until an instance can; " +
			"repair the broker, dead-letter the message in the publisher of Forward, or separate topics with WithName"},
	}
	defer f.register()()
	for ctx.Err() == nil {
		pause(ctx, f.turn(ctx))
	}
	return nil
}

type forwarder struct {
	*Outbox
	to               message.Publisher
	logger           watermill.LoggerAdapter
	database, broker trouble
	refused          int64 // the offset of the message that the broker has refused
	failure          error // of the last call of the publisher
	seen             int64 // the offset of the message that was first at the last look
}

// turn publishes the next messages and returns how long to wait afterwards.
//
// No transaction is open while the broker works. A lease keeps other instances from publishing the same messages. Nothing but
// that depends on it: each instance begins with the first message and deletes only what it has published.
func (f *forwarder) turn(ctx context.Context) time.Duration {
	next, err := f.take(ctx)
	if err != nil {
		f.database.lasts(err)
		return retryInterval
	}
	f.database.isOver()
	if len(next) > 0 {
		f.publishAll(ctx, next)
	}
	switch {
	case f.failure != nil:
		// Healthy instances look more often, so one of them gets the next turn.
		return retryInterval
	case len(next) == 0:
		return pollInterval
	}
	return 0
}

// publishAll publishes messages until one fails or the time is up, and ends the turn.
func (f *forwarder) publishAll(ctx context.Context, next []stored) {
	var published []int64
	hasTurn := true
	endTurn := func() {
		if len(published) > 0 {
			f.delete(ctx, published)
		} else if hasTurn {
			f.hold(ctx, next[0], 0)
		}
		published, hasTurn = nil, false
	}
	defer endTurn()

	began := time.Now()
	for _, s := range next {
		if ctx.Err() != nil || time.Since(began) >= lease/3 {
			return
		}
		if f.failure = f.publish(ctx, s, next[0], endTurn); f.failure != nil {
			f.refused, f.seen = s.offset, s.offset
			f.broker.lasts(f.failure)
			return
		}
		published = append(published, s.offset)
	}
}

// stored is a message in the table.
type stored struct {
	offset   int64
	envelope []byte
}

func readStored(rows *sql.Rows, err error) (all []stored, _ error) {
	if err != nil {
		return nil, err
	}
	defer func() { _ = rows.Close() }()
	for rows.Next() {
		var s stored
		if err := rows.Scan(&s.offset, &s.envelope); err != nil {
			return nil, err
		}
		all = append(all, s)
	}
	return all, rows.Err()
}

// take begins a turn and returns its messages, or none.
func (f *forwarder) take(ctx context.Context) (next []stored, err error) {
	err = f.inTx(ctx, func(conn *sql.Conn) error {
		first, err := f.dialect.first(ctx, conn)
		if err != nil {
			return err
		}
		if !first.Valid || first.Int64 > f.refused {
			f.broker.isOver()
		}
		// Each turn of an instance with a broken publisher would hold up the others.
		standsBy := f.failure != nil && first.Int64 != f.seen
		if standsBy && f.seen == f.refused {
			f.logger.Info("idempotency: outbox stands by while other instances publish", watermill.LogFields{"table": f.table, "failure": f.failure})
		}
		f.seen = first.Int64
		if first.Valid && !standsBy {
			next, err = f.dialect.take(ctx, conn)
		}
		return err
	})
	return next, err
}

// hold changes when the turn ends that began with the message. If that fails, other instances may publish the same messages.
func (f *forwarder) hold(ctx context.Context, first stored, d time.Duration) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), lease/3)
	defer cancel()
	_ = f.inTx(ctx, func(conn *sql.Conn) error { return f.dialect.hold(ctx, conn, first.offset, d) })
}

// delete deletes what is published. It goes on until it succeeds, because the next turn would publish the same messages.
func (f *forwarder) delete(ctx context.Context, published []int64) {
	for {
		longer, cancel := outlive(ctx)
		err := f.inTx(longer, func(conn *sql.Conn) error { return f.dialect.delete(longer, conn, published) })
		cancel()
		if err == nil || ctx.Err() != nil {
			return
		}
		f.database.lasts(err)
		pause(ctx, retryInterval)
	}
}

// publish publishes a message. If that takes long, it renews the lease on the first message of the turn, and later ends
// the turn. It still waits for the publisher, because a time limit would keep a slow message from ever going out.
func (f *forwarder) publish(ctx context.Context, s, first stored, endTurn func()) error {
	topic, msg, err := unwrap(s.envelope)
	if err != nil {
		return fmt.Errorf("message with offset %d: %w", s.offset, err)
	}
	ctx, cancel := outlive(ctx)
	defer cancel()
	needed, withdraw := context.WithCancel(ctx)
	defer withdraw()
	msg.SetContext(needed)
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
				f.hold(ctx, first, lease)
			case renewals == maxRenewals:
				endTurn()
			case f.isGone(ctx, s):
				withdraw()
			}
			f.broker.lasts(fmt.Errorf("message %s to topic %q: the publisher has not returned", msg.UUID, topic))
			continue
		}
		if err != nil {
			err = fmt.Errorf("message %s to topic %q: %w", msg.UUID, topic, err)
		}
		return err
	}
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
func outlive(ctx context.Context) (longer context.Context, cancel func()) {
	longer, end := context.WithCancel(context.WithoutCancel(ctx))
	stop := context.AfterFunc(ctx, func() {
		pause(longer, grace)
		end()
	})
	return longer, func() {
		stop()
		end()
	}
}

func pause(ctx context.Context, d time.Duration) {
	select {
	case <-time.After(d):
	case <-ctx.Done():
	}
}

// trouble is logged once if it lasts, and once when it is over.
type trouble struct {
	logger   watermill.LoggerAdapter
	table    string
	text     string
	since    time.Time // zero if there is none
	isLogged bool
}

func (t *trouble) lasts(err error) {
	if t.since.IsZero() {
		t.since = time.Now()
	}
	if !t.isLogged && time.Since(t.since) >= silence {
		t.isLogged = true
		t.logger.Error("idempotency: "+t.text, err, watermill.LogFields{"table": t.table})
	}
}

func (t *trouble) isOver() {
	if t.isLogged {
		t.logger.Info("idempotency: outbox goes on", watermill.LogFields{"table": t.table, "after": time.Since(t.since).Round(time.Second)})
	}
	t.since, t.isLogged = time.Time{}, false
}
