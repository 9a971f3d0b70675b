// Package storedtest checks that a message comes back as it went in, wherever the library stores it.
package storedtest

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"
	"unicode/utf8"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/outboxtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/operator"
	"github.com/watermill-idempotency/idempotency/outbox"
	"github.com/watermill-idempotency/idempotency/parking"
	"github.com/watermill-idempotency/idempotency/postgres"
)

var seed = flag.Uint64("stored-seed", 1, "draws the messages that are stored")

// Run sends the same messages through each way of storing them.
func Run(t *testing.T, drivers dbtest.Drivers) {
	t.Log("-stored-seed", *seed)
	drivers.Run(t, dbtest.Scenarios{
		"Returned": func(t *testing.T, d dbtest.Driver) { testReturned(t, storeOf(t, d, d.Open(t))) },
		"Parked":   testParked,
	})
	drivers.WithWAL().Run(t, dbtest.Scenarios{"Outbox": testOutbox, "Delayed": testDelayed})
	t.Run("Returned/MemStore", func(t *testing.T) { testReturned(t, idempotencytest.NewMemStore()) })
}

// pieces are texts that JSON, SQL, arrays or a character set could change. Those before invalidFrom are UTF-8.
var pieces = []string{
	"", "\x00", " ", "null", "NULL", "{}", `{"nil_payload":true}`, `\`, `\x00`, `\u0000`, `'`, `"`, ",", "?", "$1", "%s", "\r\n", "\x1a", "<&>", "\u2028", "\ufeff",
	"\ufffd", "é", "🙂", "\xff", "\xc3", "\xa9", "\xed\xa0\x80",
}

const invalidFrom = 24

// draw returns messages with every kind of payload. Each second one has only metadata that is UTF-8.
func draw() (messages []*message.Message) {
	random := rand.New(rand.NewPCG(*seed, 0))
	text := func(from []string) (s string) {
		for range random.IntN(4) {
			s += from[random.IntN(len(from))]
		}
		return s
	}
	noise := func(size int) []byte {
		data := make([]byte, size)
		for i := range data {
			data[i] = byte(random.UintN(256))
		}
		return data
	}
	for i := range 40 {
		payloads := [][]byte{nil, {}, []byte(text(pieces)), []byte(pieces[random.IntN(len(pieces))]), noise(random.IntN(300))}
		msg, from := message.NewMessage(fmt.Sprint("m", i), payloads[i%len(payloads)]), [][]string{pieces[:invalidFrom], pieces}[i%2]
		for range random.IntN(5) {
			msg.Metadata[text(from)] = text(from)
		}
		messages = append(messages, msg)
	}
	// These cases must not depend on the seed. The large values exceed MySQL's TEXT and BLOB.
	messages[0].Metadata, messages[1].Metadata = nil, message.Metadata{"": "", "\x00": "\x00"}
	messages[3].Metadata["\xff"], messages[3].Metadata["binary"] = "", "\xff"
	messages[4].Payload, messages[4].Metadata["large"] = noise(1<<18), strings.Repeat("é", 1<<16)
	return messages
}

type operatedStore interface {
	idempotency.Store
	operator.Store
}

// storeOf returns the store of package postgres for [dbtest.PGXPool].
func storeOf(t *testing.T, d dbtest.Driver, s dbtest.Subject) operatedStore {
	t.Helper()
	if d != dbtest.PGXPool {
		return s.Store
	}
	store, err := postgres.New(t.Context(), pgtest.Pool(t, 4), postgres.WithSchema(s.Schema))
	require.NoError(t, err)
	return store
}

func newMiddleware(t *testing.T, store idempotency.Store) *idempotency.Middleware {
	t.Helper()
	idem, err := idempotency.New(store, idempotency.WithSubscriberID("shipping"), idempotency.WithRetries(0), idempotency.WithLogger(watermill.NopLogger{}))
	require.NoError(t, err)
	return idem
}

func requireSame(t *testing.T, want, got *message.Message) {
	t.Helper()
	require.Equal(t, want.UUID, got.UUID)
	require.Equal(t, want.Payload == nil, got.Payload == nil, "whether the payload of message %s is nil", want.UUID)
	require.True(t, bytes.Equal(want.Payload, got.Payload), "message %s has the payload %.100q, not %.100q", want.UUID, got.Payload, want.Payload)
	require.True(t, maps.Equal(want.Metadata, got.Metadata), "message %s has the metadata %.100q, not %.100q", want.UUID, got.Metadata, want.Metadata)
}

// Nobody publishes the messages, so the second delivery gets them from the store.
func testReturned(t *testing.T, store idempotency.Store) {
	runs := 0
	handle := newMiddleware(t, store).Middleware(func(*message.Message) ([]*message.Message, error) { runs++; return draw(), nil })
	require.NoError(t, dbtest.ErrorOf(handle(message.NewMessage("event", nil))))

	got, err := handle(message.NewMessage("event", nil))

	require.NoError(t, err)
	require.Equal(t, 1, runs)
	want := draw()
	require.Len(t, got, len(want))
	for i := range want {
		requireSame(t, want[i], got[i])
	}
}

// The first event is stuck and has the others behind it. A person exports them all, corrects two, and retries the first.
func testParked(t *testing.T, d dbtest.Driver) {
	store, want := storeOf(t, d, d.Open(t)), draw()
	broker, router := gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, nil), message.NewDefaultRouter(nil)
	newMiddleware(t, store).Install(router)
	handled, isFixed := make(chan *message.Message, len(want)), false
	router.AddConsumerHandler("ship", "orders", parking.Wrap(broker), func(msg *message.Message) error {
		if !isFixed {
			isFixed = true
			return idempotency.Permanent(errors.New("broken"))
		}
		// SQLite refuses a COMMIT while parking polls, and the handler then runs again.
		got := msg.Copy()
		return idempotency.AfterCommit(msg.Context(), func(context.Context) error { handled <- got; return nil })
	})
	ended := make(chan error, 1)
	go func() { ended <- router.Run(context.WithoutCancel(t.Context())) }()
	await.Receive(t, router.Running())
	defer func() { require.NoError(t, errors.Join(router.Close(), <-ended)) }()
	require.NoError(t, broker.Publish("orders", draw()...))
	command := func(line string) []byte {
		var out bytes.Buffer
		require.NoError(t, operator.Run(await.Unhurried(t.Context()), store, strings.Fields(line), strings.NewReader("corrected"), &out))
		return out.Bytes()
	}

	var exported []struct {
		Parked struct{ Content parking.Content }
	}
	require.NoError(t, json.Unmarshal(command("export shipping"), &exported))
	require.Len(t, exported, len(want))
	for i, e := range exported {
		require.Equal(t, want[i].Payload, message.Payload(e.Parked.Content.Payload), "exported payload %d", i)
	}
	for _, i := range []int{5, 6} {
		command(fmt.Sprintf("--yes correct shipping m%d -", i))
		want[i].Payload = []byte("corrected")
	}
	command("--yes retry-all shipping")

	for _, msg := range want {
		requireSame(t, msg, await.Receive(t, handled))
	}
}

// The envelope of the outbox is that of Watermill's forwarder, which has room only for UTF-8. Publish must refuse other metadata.
func testOutbox(t *testing.T, d dbtest.Driver) {
	s := d.Open(t)
	box, broker := outboxtest.Open(t, s.Pool), outboxtest.NewBroker()
	idem := newMiddleware(t, storeOf(t, d, s))
	isUTF8 := func(msg *message.Message) bool { return utf8.ValidString(fmt.Sprint(msg.Metadata)) }

	_, err := idem.Middleware(func(event *message.Message) ([]*message.Message, error) {
		for _, msg := range slices.DeleteFunc(draw(), isUTF8) {
			msg.SetContext(event.Context())
			require.ErrorContains(t, box.Publish("labels", msg), "not UTF-8")
		}
		require.ErrorContains(t, box.Publish("\xc3", message.NewMessageWithContext(event.Context(), "\xa9", nil)), "not UTF-8", "the halves of one letter")
		return nil, nil
	})(message.NewMessage("refused", nil))
	require.ErrorContains(t, err, "not UTF-8")

	var want []*message.Message
	handle := idem.Middleware(func(event *message.Message) ([]*message.Message, error) {
		for _, msg := range draw() {
			if isUTF8(msg) {
				msg.SetContext(event.Context())
				require.NoError(t, box.Publish("labels", msg))
				want = append(want, msg)
			}
		}
		return nil, nil
	})

	for i, key := range []func(string, *message.Message) string{nil, func(topic string, _ *message.Message) string { return topic }} {
		want = nil
		require.NoError(t, dbtest.ErrorOf(handle(message.NewMessage(fmt.Sprint(i), nil))))
		stop := outboxtest.Forward(t, outboxtest.Open(t, s.Pool, outbox.WithKey(key)), broker)

		require.GreaterOrEqual(t, len(want), 20)
		for _, msg := range want {
			requireSame(t, msg, broker.Next(t))
		}
		outboxtest.AwaitEmpty(t, box)
		stop()
	}
}

// releasedEnvelope is a delayed message as it's stored in users' databases. Such a row can wait
// through any number of upgrades, so this text must never change.
const releasedEnvelope = `{"destination_topic":"labels","uuid":"old","payload":"Ty0xMDQ=","metadata":{"event_id":"R-1"}}`

func testDelayed(t *testing.T, d dbtest.Driver) {
	s := d.Open(t)
	box := outboxtest.Open(t, s.Pool, outbox.WithDelays())
	dbtest.ExecuteAll(t, s.Pool,
		"insert into idempotency_outbox_delayed (due_at, envelope) values ('2020-01-01', '"+releasedEnvelope+"')")
	want := []*message.Message{{UUID: "old", Payload: []byte("O-104"), Metadata: message.Metadata{"event_id": "R-1"}}}
	publisher, err := outbox.NewPublisher(t.Context(), s.Pool, outboxtest.NewBroker(), outbox.WithDelays())
	require.NoError(t, err)

	handle := newMiddleware(t, storeOf(t, d, s)).Middleware(func(event *message.Message) ([]*message.Message, error) {
		for _, msg := range draw() {
			if !utf8.ValidString(fmt.Sprint(msg.Metadata)) {
				continue
			}

			// The delay's metadata stays, because an unknown publisher may need it.
			delayed := msg.Copy()
			delayed.SetContext(event.Context())
			delay.Message(delayed, delay.For(time.Hour))
			want = append(want, delayed.Copy())
			require.NoError(t, publisher.Publish("labels", delayed))
		}
		return nil, nil
	})
	require.NoError(t, dbtest.ErrorOf(handle(message.NewMessage("event", nil))))
	require.Equal(t, len(want), dbtest.SelectInt(t, s.Pool, "select count(*) from idempotency_outbox_delayed"))

	dbtest.ExecuteAll(t, s.Pool, "update idempotency_outbox_delayed set due_at = '2020-01-01' where id > 0")
	broker := outboxtest.NewBroker()
	stop := outboxtest.Forward(t, box, broker)
	defer stop()

	for _, msg := range want {
		requireSame(t, msg, broker.Next(t))
	}
}
