package swarm

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync/atomic"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"

	"github.com/watermill-idempotency/idempotency"
)

// roles returns a name for each immediate message that a handler sends for an event on one way,
// which is returned or forwarded.
func (r *run) roles(e *event, way kind) (roles []string) {
	if !r.has(map[kind]*feature{returned: returns, forwarded: usesOutbox}[way]) {
		return nil
	}
	for line := range e.lines {
		roles = append(roles, fmt.Sprintf("%.1s%d", way, line))
	}
	return roles
}

// messages returns what a run of the handler sends on one way. The payload is the subject.
func (in *instance) messages(ctx context.Context, e *event, row effect, way kind) (messages []*message.Message) {
	for _, role := range in.roles(e, way) {
		messages = append(messages, in.message(ctx, e, row, role))
	}

	if role := in.delayedRole(e, way); role != "" {
		msg := in.message(ctx, e, row, role)
		in.setDelay(msg, e.delay)
		messages = slices.Insert(messages, in.below(delays, len(messages)+1), msg)
	}
	return messages
}

func (in *instance) message(ctx context.Context, e *event, row effect, role string) *message.Message {
	msg := e.message(row.subject)
	msg.UUID = row.run + role
	maps.Copy(msg.Metadata, message.Metadata{"subject": row.subject, "run": row.run, "role": role})
	if in.has(asksMiddleware) {
		msg.UUID = watermill.NewUUID()
		delete(msg.Metadata, "key")
	} else if in.has(severalMessages) {
		msg.Metadata[idempotency.EventIDMetadata] = idempotency.OutgoingID(ctx, role)
	}
	msg.SetContext(ctx)
	return msg
}

// publish sends the messages of a run through the outbox.
func (in *instance) publish(ctx context.Context, e *event, row effect) error {
	if !in.has(usesOutbox) {
		return nil
	}
	if in.has(ignoresErrors) {
		// This work takes no context, so a shutdown can end that before the publish. So does the Wait of an errgroup.
		<-time.After(in.upTo(ignoresErrors, in.unit/10))
		if in.below(ignoresErrors, 8) == 0 {
			var end context.CancelFunc
			ctx, end = context.WithCancel(ctx)
			end()
		}
	}

	if err := in.publishRetired(ctx, e, row); !in.goesOnAfter(err) {
		return err
	}

	perCall := 1
	if in.has(delays) {
		// Some calls mix delayed and immediate messages.
		perCall += in.below(delays, 3)
	}
	for msgs := range slices.Chunk(in.messages(ctx, e, row, forwarded), perCall) {
		if err := in.outbox.Publish(in.spoil(msgs), msgs...); !in.goesOnAfter(err) {
			return err
		}
	}
	return nil
}

// publisher adds messages to the history, with their topic as the kind. It can hang, and fail before or after that.
type publisher struct{ *process }

func (publisher) Close() error { return nil }

func (p publisher) Publish(topic string, msgs ...*message.Message) error {
	if len(msgs) > 0 && msgs[0].UUID == unnamedReply {
		return p.publishUnnamedReply()
	}
	if topic == retiredTopic {
		return errors.New("no queue is bound to the topic")
	}
	way := kind(topic)
	if p.has(encrypts) && (way == returned && !p.has(decorates) || way == forwarded) {
		for _, msg := range msgs {
			encrypt(msg)
		}
	}
	for _, msg := range msgs {
		if p.strikes(hangingPublisher, 30) {
			_ = sleep(p.alive, hangTime)
		}
		if p.alive.Err() != nil || p.isDown(badPublisher) || p.strikes(badPublisher, 8) {
			return p.fail(way, msg, "the broker is away")
		}
		if refuses(topic, msg.Payload, msg.Metadata) {
			return errors.New("the broker refuses the message")
		}
		p.arrive(way, msg)
		if p.strikes(badPublisher, 12) {
			return p.fail(way, msg, "the broker did not answer")
		}
	}
	return nil
}

// fail notes only the first error for an event, because an outage has thousands.
func (p publisher) fail(way kind, msg *message.Message, text string) error {
	if subject := msg.Metadata["subject"]; way == returned && !p.saw(refused, subject) {
		p.note(p.name, refused, subject, text)
	}
	return errors.New(text)
}

// encrypt changes the bytes of the payload and the map of the metadata.
func encrypt(msg *message.Message) {
	msg.Payload[len(msg.Payload)-1]++
	msg.Metadata["cipher"] += "+"
}

// arrive is what the broker does with a message.
func (p publisher) arrive(way kind, sent *message.Message) {
	p.use(map[kind]*feature{deadLetter: poisonQueue, returned: returns, forwarded: usesOutbox, audited: leftOut}[way], onePublisher)
	switch way { //nolint:exhaustive // No other kind is a topic.
	case deadLetter:
		p.note(p.name, way, sent.Metadata[middleware.PoisonedHandlerKey]+"/"+sent.UUID, sent.Metadata[middleware.ReasonForPoisonedKey])
		return
	case audited, notified:
		p.note(p.name, way, string(sent.Payload), sent.Metadata["follower"])
		return
	case finished:
		// The UUID takes the place of the role, because a consumer tells messages apart by their IDs.
		p.add(entry{actor: p.name, kind: way, subject: string(sent.Payload), detail: sent.Metadata["run"], role: sent.UUID})
		return
	}
	p.use(encrypts, severalMessages)
	if way == forwarded && p.isFinishing.Load() {
		p.use(finishes)
	}
	msg := sent.Copy()
	if msg.Payload = bytes.Clone(msg.Payload); p.has(encrypts) {
		msg.Payload[len(msg.Payload)-1]--
	}
	e := entry{actor: p.name, kind: way, subject: msg.Metadata["subject"], detail: msg.Metadata["run"], role: msg.Metadata["role"]}
	if isDelayed(msg) {
		e.kind = delayed
		p.use(delays)
		p.noteIfEarly(msg)
	}
	p.add(e)
	if p.has(asksMiddleware) && (keyOf(msg) != p.eventOf(e.subject).key || msg.Metadata[idempotency.EventIDMetadata] == "") {
		p.note(p.name, unstamped, e.subject, e.role)
	}
	if string(msg.Payload) != e.subject || len(msg.Metadata["cipher"]) > 1 {
		e.kind = garbled
		p.add(e)
	} else if p.has(nextHandler) {
		p.onward.send(stockHandler, msg)
	}
}

// inMemoryPublisher sends returned messages to a GoChannel without subscribers during a shutdown.
type inMemoryPublisher struct {
	publisher
	stopped    *gochannel.GoChannel
	isStopping *atomic.Bool
}

func (p inMemoryPublisher) Publish(topic string, msgs ...*message.Message) error {
	// The outbox forwards a delayed message on its own, and its messages go to a durable broker.
	isForwarded := len(msgs) == 1 && isDelayed(msgs[0])
	if kind(topic) != returned || isForwarded {
		return p.publisher.Publish(topic, msgs...)
	}

	p.use(goChannel)
	if p.isStopping.Load() {
		return p.stopped.Publish(topic, msgs...)
	}
	return p.publisher.Publish(topic, msgs...)
}

const stockHandler = "stock"

// stock is the next handler. It has the middleware, so each message must take effect once, however often it is published.
func (in *instance) stock(msg *message.Message) error {
	in.use(nextHandler)
	return in.write(msg.Context(), fmt.Sprintf("insert into stock values ('%s', '%s')", msg.Payload, msg.Metadata["role"]))
}
