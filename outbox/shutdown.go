package outbox

import (
	"context"
	"database/sql"
	"reflect"
	"regexp"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/logs"
	"github.com/watermill-idempotency/idempotency/internal/core/wait"
)

// lastMessageTime is how long the last message of a shutdown may take. So Shutdown begins none after its third second.
const lastMessageTime = time.Second

// Shutdown forwards the messages that are left, and closes the broker's publisher. Call it after router.Run has returned, and before
// you close the pool. It does not matter that the context of [Publisher.Start] has ended by then.
//
// Shutdown takes up to 5 seconds, and then the time of the publisher's Close. It begins to publish messages only in the first 3 seconds,
// and does not wait for those that are stored after it has begun. If messages stay in the table, it logs a warning with their number.
// Another instance, or the next one, forwards those.
//
// # Which publishers get the rest
//
// A GoChannel returns nil for a message without a subscriber, so the outbox would delete a message that nobody has got. Other
// publishers may do the same when the handlers have gone. Shutdown therefore forwards only in these cases:
//
//   - The publisher is that of amqpmessage.NewPublisher, or Watermill's for Kafka, SQL, Redis Streams, Google Cloud or AWS, or that
//     of watermill-nats's package jetstream. It may be wrapped in amqpmessage.AllowUnrouted and in
//     message.MessageTransformPublisherDecorator.
//   - Start got no router, and its context has not ended, as in a job. You thereby say that the publisher needs no handler of this
//     process. Use this for a publisher of your own. A GoChannel is still left out, unless your publisher hides it.
//
// If you never called Start, Shutdown forwards nothing.
func (p *Publisher) Shutdown() error {
	p.finishing.Do(p.finish)
	return p.broker.Close()
}

// finish ends the forwarder, forwards the rest, and logs what stays.
func (p *Publisher) finish() {
	ctx, cancel := context.WithTimeout(context.Background(), grace)
	defer cancel()
	mayFinish := p.mayFinish.Load()
	mayForward := mayFinish != nil && (*mayFinish)()
	p.stop()

	type count struct {
		messages int
		err      error
	}
	var left count
	counted := make(chan count, 1)
	// Some statements do not end with their context, such as one that waits for a lock of SQLite.
	go func() {
		sending, cancel := context.WithTimeout(ctx, grace-cleanupTime-lastMessageTime)
		defer cancel()
		p.forwarding.Wait()
		if mayForward {
			p.box.forwardRest(sending, p.broker)
		}
		messages, _, err := p.box.Backlog(ctx)
		counted <- count{messages, err}
	}()
	select {
	case left = <-counted:
	case <-ctx.Done():
		left.err = ctx.Err()
	}

	log := logs.To(p.box.logger).With("table", p.box.table)
	if !mayForward {
		log = log.With("hint", "Shutdown forwards only after Start, and only to publishers that it knows; "+
			"if yours needs no handler of this process, call Start(context.Background(), nil)")
	}
	if left.err != nil {
		log.Warn("idempotency: Shutdown cannot count the messages that stay in the outbox; check the database, and close its pool only afterwards", "err", left.err)
	} else if left.messages > 0 {
		log.Warn("idempotency: messages stay in the outbox until an instance forwards them", "messages", left.messages)
	}
}

// forwardRest returns when all messages that are stored now have left, or when ctx ends. Another instance may be the one that sends them.
func (o *Outbox) forwardRest(ctx context.Context, to message.Publisher) {
	f := o.newForwarder(to, nil)
	f.patience = lastMessageTime
	findLast := func(conn *sql.Conn) (err error) {
		f.until, err = o.dialect.last(ctx, conn)
		return err
	}
	// A few tries get past broken connections. More would delay each program that has closed its pool already.
	for try := 0; try < 4 && wait.Backoff(ctx, pollInterval/2, try); try++ {
		if o.inTx(ctx, findLast) == nil {
			break
		}
	}
	if f.until > 0 {
		f.forward(ctx)
	}
}

// These patterns match a type with the path of its package.
var (
	// storing has the publishers whose brokers keep a message while nobody subscribes, or else return an error. Core NATS and the
	// publisher of watermill-amqp do neither.
	storing = regexp.MustCompile(`^github\.com/(ThreeDotsLabs/watermill-((kafka|sql|redisstream|googlecloud|aws)/.*|nats/.*/jetstream)\.Publisher|` +
		`watermill-idempotency/idempotency/amqpmessage\.publisher)$`)
	// passing has the decorators that give each message to their field Publisher. One of the user might send some topics elsewhere.
	passing = regexp.MustCompile(`^github\.com/(ThreeDotsLabs/watermill/message\.messageTransformPublisherDecorator|` +
		`watermill-idempotency/idempotency/amqpmessage\.lenient)$`)
)

const (
	goChannel = "github.com/ThreeDotsLabs/watermill/pubsub/gochannel.GoChannel"
	// maxDecorators ends the search if publishers refer to each other.
	maxDecorators = 16
)

// mayGetTheRest reports whether a publisher is known to lose nothing after the handlers of this process have gone. With isVouchedFor,
// the user has said so. It sees only types and exported fields, and an unknown type leaves the messages in the table.
func mayGetTheRest(to message.Publisher, isVouchedFor bool) bool {
	isKnown := true
	for v, n := reflect.ValueOf(to), 0; n < maxDecorators; n++ {
		if v = reflect.Indirect(v); v.Kind() != reflect.Struct {
			break
		}
		name := v.Type().PkgPath() + "." + v.Type().Name()
		if name == goChannel {
			return false
		}
		if storing.MatchString(name) {
			return isKnown || isVouchedFor
		}
		isKnown = isKnown && passing.MatchString(name)
		v = innerPublisher(v)
	}
	return isVouchedFor
}

// innerPublisher returns the value of the first exported field that is a publisher, or the zero value.
func innerPublisher(outer reflect.Value) reflect.Value {
	for i := range outer.NumField() {
		if field := outer.Field(i); field.CanInterface() && field.Type().Implements(reflect.TypeFor[message.Publisher]()) {
			return reflect.ValueOf(field.Interface())
		}
	}
	return reflect.Value{}
}
