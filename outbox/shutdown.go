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

// Shutdown spends up to 5 seconds forwarding the remaining messages, then closes the broker's publisher and returns any
// error from closing it. Call it after router.Run returns and before you close the pool, as the [graceful shutdown]
// guide shows. It works even though the context you gave [Publisher.Start] has been canceled by then. If you never
// called Start, Shutdown only closes the publisher.
//
// Messages that don't go out in time stay in the table until another instance forwards them or the service restarts.
// Shutdown logs how many are left.
//
// Some publishers, such as GoChannel, silently drop messages once the handlers have stopped. Shutdown therefore
// forwards only to [publishers it knows are safe]: amqpmessage.NewPublisher, and Watermill's publishers for Kafka, SQL,
// Redis Streams, Google Cloud, AWS and NATS (package jetstream only). To opt in with another publisher that doesn't
// depend on this process's handlers, call Start(context.Background(), nil).
//
// [graceful shutdown]: https://github.com/watermill-idempotency/idempotency/blob/main/docs/guides/shutdown.md
// [publishers it knows are safe]: https://github.com/watermill-idempotency/idempotency/blob/main/docs/reference/outbox.md#publishers-that-shutdown-forwards-to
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
