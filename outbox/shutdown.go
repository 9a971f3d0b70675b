package outbox

import (
	"context"
	"database/sql"
	"log/slog"
	"reflect"
	"regexp"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/compat"
	"github.com/watermill-idempotency/idempotency/internal/core/logs"
	"github.com/watermill-idempotency/idempotency/internal/core/wait"
)

// lastMessageTime is how long the last message of a shutdown may take. So Shutdown begins none after its third second.
const lastMessageTime = time.Second

// Shutdown forwards the messages that are left, and closes the broker's publisher. Call it after router.Run has returned, and before
// you close the pool. It does not matter that the context of [Publisher.Start] has ended by then.
//
// Shutdown takes up to 5 seconds, and then the time of the publisher's Close. It begins to publish messages only in the first 3 seconds,
// and does not wait for those that are stored after it has begun. If messages stay in the table, it logs their number, as a warning if it
// has tried in vain to send them. Another instance, or the next one, forwards those.
//
// # Which publishers get the rest
//
// A GoChannel returns nil for a message without a subscriber, so the outbox would delete a message that nobody has got. Other
// publishers may do the same when the handlers have gone. Shutdown therefore forwards only in these cases:
//
//   - The publisher is that of amqpmessage.NewPublisher, or Watermill's for Kafka, SQL, Redis Streams, Google Cloud or AWS, or that
//     of watermill-nats's package jetstream. It may be wrapped in message.MessageTransformPublisherDecorator, but not in
//     amqpmessage.AllowUnrouted. If Start got a router, that has been running.
//   - Start got no router, and its context has not ended, as in a job. You thereby say that the publisher needs no handler of this
//     process. Use this for any other publisher. A GoChannel is still left out, unless your publisher hides it.
//
// If you never called Start, Shutdown only closes the publisher.
func (p *Publisher) Shutdown() error {
	p.finishing.Do(p.finish)
	return p.broker.Close()
}

// finish ends the forwarder, forwards the rest, and logs what stays.
func (p *Publisher) finish() {
	mayFinish := p.mayFinish.Load()
	mayForward := mayFinish != nil && (*mayFinish)()
	if p.stop(); mayFinish == nil {
		return
	}
	ctx, cancel := context.WithTimeout(context.Background(), grace)
	defer cancel()
	result := make(chan rest, 1)
	// Some statements do not end with their context, such as one that waits for a lock of SQLite.
	go func() { result <- p.forwardAndCount(ctx, mayForward) }()
	var left rest
	select {
	case left = <-result:
	case <-ctx.Done():
		left = rest{hasFailed: mayForward, err: ctx.Err()}
	}

	// In a deployment, other instances keep storing and forwarding messages, so only a failure needs a look.
	log, level := logs.To(p.box.logger).With("table", p.box.table), slog.LevelInfo
	if left.hasFailed {
		level = slog.LevelWarn
	}
	if left.err != nil {
		log.Log(ctx, level, "idempotency: Shutdown cannot count the messages that stay in the outbox", "err", left.err)
		return
	}
	if !mayForward && p.safety == unknownSafety {
		log = log.With("hint", "Shutdown does not know this publisher; if it needs no handler of this process, call Start(context.Background(), nil)")
	}
	if left.messages > 0 {
		log.Log(ctx, level, "idempotency: messages stay in the outbox until an instance forwards them", "messages", left.messages)
	}
}

// rest is what a shutdown leaves in the table.
type rest struct {
	messages int
	// hasFailed reports whether Shutdown has tried in vain to forward its messages. err is that of the count.
	hasFailed bool
	err       error
}

func (p *Publisher) forwardAndCount(ctx context.Context, mayForward bool) (left rest) {
	sending, cancel := context.WithTimeout(ctx, grace-cleanupTime-lastMessageTime)
	defer cancel()
	p.forwarding.Wait()
	left.hasFailed = mayForward && !p.box.forwardRest(sending, p.broker)
	counting, cancel := context.WithTimeout(ctx, cleanupTime)
	defer cancel()
	left.messages, _, left.err = p.box.Backlog(counting)
	return left
}

// forwardRest reports whether all messages that are stored now have left before ctx ended. Another instance may be the one that sends them.
func (o *Outbox) forwardRest(ctx context.Context, to message.Publisher) bool {
	f := o.newForwarder(to, nil, lastMessageTime)
	findLast := func(conn *sql.Conn) (err error) {
		f.until, err = o.dialect.last(ctx, conn)
		return err
	}
	// A few tries get past broken connections. More would delay each program that has closed its pool already.
	for try := 0; try < 4 && wait.Backoff(ctx, pollInterval/2, try); try++ {
		if o.inTx(ctx, findLast) != nil {
			continue
		}
		if f.until > 0 {
			f.forward(ctx)
		}
		return f.until == 0 || f.isFinished()
	}
	return false
}

// safety says what a publisher does with a message after the handlers of this process have gone.
type safety uint8

const (
	unknownSafety safety = iota
	keepsMessages
	dropsMessages
)

// allowsTheRest reports whether Shutdown may forward after a Start with these arguments.
func (s safety) allowsTheRest(ctx context.Context, router *message.Router) bool {
	if router != nil {
		// IsRunning stays true after the router's end. A router that never ran may not have created its subscriptions.
		return s == keepsMessages && router.IsRunning()
	}
	return s == keepsMessages || s == unknownSafety && ctx.Err() == nil
}

// storing matches the types of publishers whose brokers keep a message while nobody subscribes, or else return an error. Core NATS, the
// publisher of watermill-amqp and amqpmessage.AllowUnrouted do neither.
var storing = regexp.MustCompile(`^github\.com/(ThreeDotsLabs/watermill-((kafka|sql|redisstream|googlecloud|aws)/.*|nats/.*/jetstream)\.Publisher|` +
	`watermill-idempotency/idempotency/amqpmessage\.publisher)$`)

const (
	// transformer gives each message to its publisher. A decorator of the user might send some topics elsewhere.
	transformer = "github.com/ThreeDotsLabs/watermill/message.messageTransformPublisherDecorator"
	// maxDecorators ends the search if publishers refer to each other.
	maxDecorators = 16
)

// safetyOf sees only types and exported fields. If a later version renames a type, the messages stay in the table.
func safetyOf(to message.Publisher) safety {
	v, isKnown := reflect.Indirect(reflect.ValueOf(to)), true
	for n := 0; n < maxDecorators && v.Kind() == reflect.Struct; n++ {
		name := v.Type().PkgPath() + "." + v.Type().Name()
		if compat.IsGoChannel(v) {
			return dropsMessages
		}
		if isKnown && storing.MatchString(name) {
			return keepsMessages
		}
		isKnown = isKnown && name == transformer
		v = reflect.Indirect(innerPublisher(v))
	}
	return unknownSafety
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
