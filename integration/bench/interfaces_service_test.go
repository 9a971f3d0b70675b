package bench

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/outbox"
	"github.com/watermill-idempotency/idempotency/parking"
)

const megabyte = 1_000_000

// serviceJobs each get a new database. Their service has the production setup, and no broker. Work
// that forwards messages also checks that they have all arrived.
var serviceJobs = []job{
	// The size of these jobs is a number of events.
	{"api/events", 300, steps(manyEvents, serving(consumer(insertLabel))), send, adds("label")},
	{"api/duplicates", 300, steps(processedEvents, serving(consumer(failUntilFixed))), send, leavesEmpty("idempotency_parked")},
	{"api/batches", 2000, steps(manyEvents, inBatches, serving(batchConsumer)), send, adds("label")},
	{"api/returned-messages", 200, steps(manyEvents, serving(returning)), sendAndForward, leavesEmpty("idempotency_produced_message")},
	{"api/outbox", 200, steps(manyEvents, serving(consumer(publish))), sendAndForward, leavesEmpty("idempotency_outbox")},
	{"api/outbox-keyed", 200, steps(manyEvents, serving(consumer(publish), byCustomer)), sendAndForward, leavesEmpty("idempotency_outbox")},
	{"api/delayed-messages", 200, steps(manyEvents, serving(consumer(publishInASecond), outbox.WithDelays())), sendAndForward, leavesEmpty("idempotency_outbox_delayed")},
	{"api/park", 100, steps(manyEvents, serving(consumer(failUntilFixed))), send, adds("idempotency_parked")},
	{"api/drain-parked", 100, steps(manyEvents, serving(consumer(failUntilFixed)), send), fixAndRetry, both(adds("label"), removes("idempotency_parked"))},
	{"api/call-once", 100, steps(manyEvents, serving(consumer(capturePayment))), sendAndForward, both(adds("label"), adds("idempotency_call"))},

	// The size of these jobs is a number of rows.
	{"api/purge", 5000, expiredClaims, purge, removes("idempotency_claim")},
	{"api/large-result", 100_000, steps(manyOrders, serving(consumer(readJoined))), send, changesBy("label", 1)},
	{"api/large-result-on-pool", 100_000, steps(manyOrders, serving(consumer(readOnPool))), send, changesBy("label", 1)},

	// The size of these jobs is the bytes of one payload.
	{"api/large-event", megabyte, steps(largeEvent, serving(consumer(insertLabel))), send, changesBy("label", 1)},
	{"api/large-publish", 10 * megabyte, steps(fitPacket, largeEvent, openOutbox), storeMessages, changesBy("idempotency_outbox", 1)},
	{"api/large-forward", 10 * megabyte, steps(fitPacket, largeEvent, openOutbox, storeMessages), forward, leavesEmpty("idempotency_outbox")},
	{"api/large-parked", megabyte, steps(fitPacket, largeEvent, serving(consumer(failUntilFixed))), steps(send, fixAndRetry), changesBy("label", 1)},

	// The size of this job is a number of handlers, all of which have run before.
	{"startup/handlers", 100, steps(claimsOfHandlers, serving(manyConsumers), stopService), steps(serving(manyConsumers), send), changesBy("label", 1)},
}

var (
	byCustomer     = outbox.WithKey(func(_ string, msg *message.Message) string { return customerOf(msg) })
	sendAndForward = steps(send, awaitArrivals)
)

func manyEvents(t *trial) {
	t.events = t.newEvents(t.size)
}

func largeEvent(t *trial) {
	t.events = []orderEvent{{id: t.newID(), payload: t.json(t.size)}}
}

// fitPacket shrinks a job whose larger message the server would refuse.
func fitPacket(t *trial) {
	if t.db.maxPayload > 0 {
		t.size = t.db.maxPayload / largeScale * t.scale
	}
}

func consumer(handle func(*trial, *message.Message) error) addHandler {
	return func(t *trial, router *message.Router, from message.Subscriber) {
		router.AddConsumerHandler(shipping, "orders", from, func(msg *message.Message) error { return handle(t, msg) })
	}
}

func insertLabel(t *trial, msg *message.Message) error {
	return t.db.execJoined(msg.Context(), t.db.sql.insertLabel, msg.UUID)
}

// inBatches gives each event its own ordering key, or the busiest key would limit the batches.
func inBatches(t *trial) {
	t.atOnce = 256
	for i := range t.events {
		t.events[i].key = i
	}
}

func processedEvents(t *trial) {
	steps(manyEvents, inBatches, serving(batchConsumer), send, stopService)(t)
	t.atOnce = usualAtOnce
}

func batchConsumer(t *trial, router *message.Router, from message.Subscriber) {
	idempotency.AddBatchHandler(router, shipping, "orders", from, func(msgs []*message.Message) error {
		var ids []string
		for _, msg := range msgs {
			ids = append(ids, msg.UUID)
		}
		return t.db.execJoined(msgs[0].Context(), "insert into label values ('"+strings.Join(ids, "'), ('")+"')")
	})
}

func returning(t *trial, router *message.Router, from message.Subscriber) {
	router.AddHandler(shipping, "orders", from, "labels", publishFunc(t.arrive),
		func(msg *message.Message) ([]*message.Message, error) {
			return []*message.Message{labelFor(msg)}, insertLabel(t, msg)
		})
}

func labelFor(event *message.Message) *message.Message {
	created := labelCreated(event, idempotency.OutgoingID(event.Context(), "label-created"))
	created.Metadata.Set("customer", customerOf(event))
	return created
}

func publish(t *trial, msg *message.Message) error {
	return errors.Join(insertLabel(t, msg), t.publisher.Publish("labels", labelFor(msg)))
}

func publishInASecond(t *trial, msg *message.Message) error {
	created := labelFor(msg)
	delay.Message(created, delay.For(time.Second))
	return errors.Join(insertLabel(t, msg), t.publisher.Publish("labels", created))
}

func openOutbox(t *trial) {
	t.openPublisher()
}

func storeMessages(t *trial) {
	t.publishInTx(t.Context(), "labels", t.events)
}

func forward(t *trial) {
	t.publisher.Start(t.Context(), nil)
	t.isServing = true
	t.Cleanup(func() { require.NoError(t, t.publisher.Shutdown()) })

	awaitArrivals(t)
}

// failUntilFixed reports each event that succeeds as an arrival.
func failUntilFixed(t *trial, msg *message.Message) error {
	if !t.isFixed.Load() {
		return idempotency.Permanent(errors.New("no rate for customer " + customerOf(msg)))
	}
	if err := insertLabel(t, msg); err != nil {
		return err
	}
	return idempotency.AfterCommit(msg.Context(), func(context.Context) error { return t.arrive("", msg) })
}

func fixAndRetry(t *trial) {
	t.isFixed.Store(true)

	table, err := parking.TableOf(t.db.store)
	require.NoError(t, err)
	_, err = table.RetryAll(t.Context(), shipping)
	require.NoError(t, err)

	awaitArrivals(t)
}

// capturePayment reports each call as an arrival.
func capturePayment(t *trial, msg *message.Message) error {
	capture := idempotency.Call[string, string]{
		Name: "payment.capture",
		Do: func(_ context.Context, key, _ string) (string, error) {
			return "receipt for " + key, t.arrive("", msg)
		},
	}

	if _, err := capture.Once(msg.Context(), msg.UUID, customerOf(msg)); err != nil {
		return err
	}
	return insertLabel(t, msg)
}

// expiredClaims adds as many claims again that must stay.
func expiredClaims(t *trial) {
	t.insert(claimColumns, append(t.claimRows(shipping, t.size, 60*day, 31*day), t.claimRows(shipping, t.size, 29*day, 0)...))
}

func purge(t *trial) {
	_, err := t.db.store.Purge(t.Context(), shipping, 30*day)
	require.NoError(t, err)
}

// manyOrders stores enough rows that their product with themselves is a million.
func manyOrders(t *trial) {
	t.events = t.newEvents(1)

	var rows []string
	for _, e := range t.newEvents(1000) {
		rows = append(rows, fmt.Sprintf("%d, 'customer-%d', %d, %t, %f",
			t.random.Int64(), e.key, t.random.IntN(100_000), t.random.IntN(2) == 0, t.random.Float64()))
	}
	t.db.exec(t.B, "create table orders (id bigint, customer text, cents bigint, paid boolean, weight double precision)")
	t.insert("orders", rows)
}

func readJoined(t *trial, msg *message.Message) error {
	return readOrders(t, msg, t.db.scanJoined)
}

func readOnPool(t *trial, msg *message.Message) error {
	return readOrders(t, msg, t.db.scanOnPool)
}

func readOrders(t *trial, msg *message.Message, scan scanFunc) error {
	query := fmt.Sprint("select a.id, b.customer, a.cents, b.paid, a.weight from orders a, orders b limit ", t.size)
	rows, err := scan(msg.Context(), query, new(int64), new(string), new(int64), new(bool), new(float64))
	if err != nil || rows != t.size {
		t.Errorf("read %d of %d rows: %v", rows, t.size, err)
	}
	return insertLabel(t, msg)
}

func handlerName(i int) string {
	return fmt.Sprint("handler-", i)
}

func claimsOfHandlers(t *trial) {
	t.events = t.newEvents(1)

	rows := t.claimRows(shipping, 10, day, 0)
	for i := range t.size - 1 {
		rows = append(rows, t.claimRows(handlerName(i), 10, day, 0)...)
	}
	t.insert(claimColumns, rows)
}

func manyConsumers(t *trial, router *message.Router, from message.Subscriber) {
	consumer(insertLabel)(t, router, from)
	for i := range t.size - 1 {
		router.AddConsumerHandler(handlerName(i), fmt.Sprint("topic-", i), withParking(make(feed)),
			func(msg *message.Message) error { return insertLabel(t, msg) })
	}
}
