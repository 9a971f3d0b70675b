package swarm

import (
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency"
)

// These are the payloads of events. A twin has the ID of another message.
const (
	original   = "original"
	twin       = "twin"
	correction = "correction"

	// payloadOverride is a metadata entry that the handler reads in place of the payload. Only a correction sets it.
	payloadOverride = "payload"
)

const (
	retentionPeriod = 48 * time.Hour
	replayHorizon   = 40 * time.Hour
)

// paymentPrefix and two digits are an operation key.
const paymentPrefix = "pay-"

// event is what each handler must process once. Its ID sorts by the order in which it is sent.
type event struct {
	id, key string
	// payment is the operation key of the event's call, or empty.
	payment string
	// flaw makes the handler fail in as many runs as failures says. It is nil for a healthy event.
	flaw     *feature
	failures int
	takes    time.Duration
	// rollsBack says when the handler rolls back a transaction of its own.
	rollsBack moment
	// lines is the number of messages that a handler sends for the event, on each way.
	lines int
	// delay applies to one more message on each way, unless it's 0.
	delay time.Duration
	// age is 0 unless the event was processed before the run. It is then sent again.
	age time.Duration

	// copies has the payloads of further messages with the event's ID. They follow it after a number of other events.
	copies      []string
	copiesAfter int
}

// moment is a place in the handler's work.
type moment uint8

const (
	never moment = iota
	atFirst
	afterWrite
)

func (e *event) message(payload string) *message.Message {
	msg := message.NewMessage(e.id, []byte(payload))
	msg.Metadata = message.Metadata{"key": e.key, "event_type": "Placed", "time": time.Now().Add(-e.age).Format(time.RFC3339)}
	return msg
}

func (e *event) hasTwin() bool { return slices.Contains(e.copies, twin) }

func keyOf(msg *message.Message) string { return msg.Metadata["key"] }

// eventOf returns the event of a subject such as "ship/e07". A message without an ID has none.
func (r *run) eventOf(subject string) *event {
	for _, e := range r.events {
		if strings.HasSuffix(subject, "/"+e.id) {
			return e
		}
	}
	return nil
}

// drawEvents gives a few ordering keys most of the events. The last event is healthy.
func (r *run) drawEvents() (events []*event) {
	random := dice(r.seed, "traffic")
	count, keys := pick(random, []int{8, 20, 40}), pick(random, []float64{1, 3, 10})
	// Each peculiarity of an event is so many times rarer than usual.
	rarer := 1
	if r.has(backlog) {
		count, rarer = 100, 8
	}
	if r.has(retention) {
		// The claim of the first event has expired. That of the second has not, and shows the retention that events were flowing.
		events = []*event{{id: "a1", key: "past", age: 2 * retentionPeriod}, {id: "a2", key: "past", age: retentionPeriod / 2}}
	}
	flaws := []*feature{plainErrors, panics, sqlErrors, hiddenErrors, unavailable, hangs, badEvents, permanentErrors, prematureEvents, prematureEvents, earlyCommits}
	for i := range count {
		random := dice(r.seed, "event", i)
		e := &event{id: fmt.Sprintf("e%02d", i), key: strconv.Itoa(int(random.Float64() * random.Float64() * keys)), failures: 1 + random.IntN(7)}
		if flaw := pick(random, flaws); random.IntN(2*rarer) == 0 && r.has(flaw) {
			e.flaw = flaw
		}
		if dice(r.seed, "refusal", i).IntN(6*rarer) == 0 && e.flaw == nil && r.has(refusedCommits) {
			e.flaw = refusedCommits
		}
		if e.flaw == nil {
			e.flaw = r.drawSlip(i, rarer)
		}
		switch e.flaw {
		case badEvents, permanentErrors, prematureEvents:
			e.failures = math.MaxInt
		case hangs, earlyCommits:
			e.failures = 1 + e.failures%2
		}
		if takes := time.Duration(random.Int64N(int64(2 * r.unit))); random.IntN(4*rarer) == 0 && r.has(slowEvents) {
			e.takes = takes
		}
		// Neighbouring events may ask for the same payment.
		if random.IntN(2*rarer) == 0 && r.has(call) {
			e.payment = fmt.Sprintf("%s%02d", paymentPrefix, i/2)
		}
		if random.IntN(2*rarer) == 0 && r.has(duplicates) {
			e.copies = append(e.copies, original)
		}
		if random.IntN(5*rarer) == 0 && r.has(conflicts) {
			e.copies = append(e.copies, twin)
		}
		e.copiesAfter = pick(random, []int{0, 0, 0, 1, 4})
		if e.lines = 1; r.has(severalMessages) {
			e.lines += random.IntN(3)
		}
		if r.has(ownRollbacks) {
			e.rollsBack = pick(random, []moment{never, atFirst, atFirst, afterWrite})
		}
		e.delay = r.drawDelay(i)
		events = append(events, e)
	}
	return append(events, &event{id: "last", key: "last", lines: 1})
}

// sendTraffic sends the events in bursts, over most of the storm.
func (r *run) sendTraffic() {
	random, later := dice(r.seed, "pace"), map[int][]*message.Message{}
	const bursts = 5
	r.use(backlog)
	for i, e := range r.events {
		if random.IntN(len(r.events)) < bursts {
			<-time.After(time.Duration(random.Int64N(int64(r.stormLength() / (bursts - 1)))))
		}
		if e.age == 0 {
			r.send(e.message(original))
		}
		for _, payload := range e.copies {
			due := min(i+e.copiesAfter, len(r.events)-1)
			later[due] = append(later[due], e.message(payload))
		}
		r.send(later[i]...)
		if random.IntN(len(r.events)) < 3 && r.has(missingIDs) {
			r.note("traffic", sentWithoutID, "", "")
			msg := (&event{key: e.key}).message(fmt.Sprint("no ID ", i))
			msg.Metadata["original"] = string(msg.Payload)
			if i%2 == 0 {
				msg.Metadata[idempotency.EventIDMetadata] = "null"
			}
			r.send(msg)
		}
		if past := r.events[random.IntN(2)]; random.IntN(len(r.events)) < 4 && past.age > 0 {
			r.send(past.message(original))
		}
	}
}

// send gives each handler the messages.
func (r *run) send(messages ...*message.Message) {
	for _, msg := range messages {
		for _, handler := range r.allHandlers {
			r.broker.send(handler, msg.Copy())
		}
	}
}

// processPastEvents leaves the claims and effects that the service would have after days.
func (r *run) processPastEvents() {
	for _, handler := range r.handlers {
		options := []idempotency.Option{idempotency.WithSubscriberID(handler), idempotency.WithLogger(r.person.logger)}
		if r.has(asksMiddleware) {
			options = append(options, idempotency.WithOrderingKey("key"))
		}
		idem := must(idempotency.New(r.person.store, options...))
		for _, e := range r.events[:2] {
			must(idem.Middleware(func(msg *message.Message) ([]*message.Message, error) {
				return nil, r.person.exec(msg.Context(), insertEffect(effect{subject: handler + "/" + e.id, payload: original}))
			})(e.message(original)))
			check(r.person.exec(r.t.Context(), fmt.Sprintf("update idempotency_claim set claimed_at = %s where event_id = '%s'", r.ago(e.age), e.id)))
		}
	}
}
