package historytest

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"html"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/operator"
	"github.com/watermill-idempotency/idempotency/outbox"
	"github.com/watermill-idempotency/idempotency/parking"
)

// An order's payload says what goes wrong with it.
const (
	Fine          = "fine"
	BadZip        = "bad zip"
	LostResponse  = "lost response"
	TooLarge      = "too large"
	ClosedAccount = "closed account"
)

// Shop is a service with six handlers. Only an order's first event has the order's number in its ID.
//
//	orders ─▶ reserve ─▶ reserved ─▶ charge ─▶ paid ─▶ label ─▶ labels
//	      ├─▶ remind ─▶ reminders (delayed)        └─▶ email
//	      └─▶ stats (in batches)
type Shop struct {
	Store interface {
		idempotency.Store
		idempotency.Operator
	}

	t      *testing.T
	db     dbtest.Subject
	broker *gochannel.GoChannel
	outbox *outbox.Publisher
}

// OpenShop starts the service. wrap adds parking to a subscriber, and may be nil.
func OpenShop(t *testing.T, d dbtest.Driver, wrap func(message.Subscriber) message.Subscriber) *Shop {
	t.Helper()
	s := &Shop{t: t, db: d.OpenSmall(t, 12), broker: gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, nil)}
	s.Store = s.db.Store
	if d == dbtest.PGXPool {
		s.Store = s.db.OpenPgxStore(t, pgtest.Config(t, 12))
	}

	idem, err := idempotency.New(s.Store, idempotency.WithSubscriberPrefix("shop."), idempotency.WithOrderingKey("order_id"),
		idempotency.WithOutgoingIDs(), idempotency.WithRetries(0), idempotency.WithLogger(watermill.NopLogger{}))
	require.NoError(t, err)
	require.NoError(t, outbox.Migrate(t.Context(), s.db.Pool, outbox.WithDelays()))
	s.outbox, err = outbox.Open(t.Context(), idem, pickyBroker{s.broker}, outbox.WithDelays())
	require.NoError(t, err)

	router, err := message.NewRouter(message.RouterConfig{}, nil)
	require.NoError(t, err)
	idem.Install(router)
	if wrap == nil {
		wrap = Park
	}
	router.AddConsumerHandler("reserve", "orders", wrap(s.broker), s.forwardTo("reserved"))
	router.AddConsumerHandler("remind", "orders", wrap(s.broker), s.remind)
	idempotency.AddBatchHandler(router, "stats", "orders", wrap(s.broker), func([]*message.Message) error { return nil })
	router.AddConsumerHandler("charge", "reserved", wrap(s.broker), s.charge)
	router.AddConsumerHandler("label", "paid", wrap(s.broker), s.label)
	router.AddConsumerHandler("email", "paid", wrap(s.broker), s.email)

	ctx, stop := context.WithCancel(context.WithoutCancel(t.Context()))
	var running sync.WaitGroup
	running.Go(func() { _ = router.Run(ctx) })
	t.Cleanup(func() {
		stop()
		running.Wait()
		require.NoError(t, s.outbox.Shutdown())
	})
	await.Receive(t, router.Running())
	return s
}

// Park parks an event at its first failure.
func Park(s message.Subscriber) message.Subscriber {
	return parking.Wrap(s, parking.WithRetries(0))
}

// pickyBroker refuses some labels, and has no reader for the others.
type pickyBroker struct{ message.Publisher }

func (b pickyBroker) Publish(topic string, msgs ...*message.Message) error {
	if topic != "labels" {
		return b.Publisher.Publish(topic, msgs...)
	}
	for _, msg := range msgs {
		if string(msg.Payload) == TooLarge {
			return errors.New("message is larger than the broker's limit")
		}
	}
	return nil
}

func (s *Shop) forwardTo(topic string) message.NoPublishHandlerFunc {
	return func(msg *message.Message) error {
		return s.outbox.Publish(topic, message.NewMessageWithContext(msg.Context(), watermill.NewUUID(), msg.Payload))
	}
}

func (s *Shop) remind(msg *message.Message) error {
	reminder := message.NewMessageWithContext(msg.Context(), watermill.NewUUID(), nil)
	delay.Message(reminder, delay.For(24*time.Hour))
	return s.outbox.Publish("reminders", reminder)
}

var (
	capture = idempotency.Call[string, string]{
		Name: "payment.capture", Timeout: time.Second,
		Do: func(_ context.Context, _, request string) (string, error) {
			if request == LostResponse {
				return "", errors.New("connection reset")
			}
			return "captured", nil
		},
	}
	send = idempotency.Call[string, string]{Name: "email.send", Do: func(context.Context, string, string) (string, error) { return "sent", nil }}
)

func (s *Shop) charge(msg *message.Message) error {
	if err := callOnce(capture, msg); err != nil {
		return err
	}
	return s.forwardTo("paid")(msg)
}

func (s *Shop) label(msg *message.Message) error {
	if string(msg.Payload) == BadZip {
		return idempotency.Permanent(errors.New("invalid zip"))
	}
	return s.forwardTo("labels")(msg)
}

func (*Shop) email(msg *message.Message) error {
	if string(msg.Payload) == ClosedAccount {
		giveUp := func(context.Context, error) error { return nil }
		return errors.Join(idempotency.Permanent(errors.New("no such mailbox")), idempotency.OnFinalFailure(msg.Context(), giveUp))
	}
	return callOnce(send, msg)
}

// callOnce uses an operation key that doesn't reveal the order.
func callOnce(call idempotency.Call[string, string], msg *message.Message) error {
	key, _ := idempotency.KeyFromContext(msg.Context())
	return dbtest.ErrorOf(call.Once(msg.Context(), key.EventID, string(msg.Payload)))
}

// Place returns once the first handlers have processed or parked the order's event.
func (s *Shop) Place(order, payload string) {
	msg := message.NewMessage("placed/"+order, []byte(payload))
	msg.Metadata.Set("order_id", order)
	require.NoError(s.t, s.broker.Publish("orders", msg))
}

// history and step are what a script reads from the JSON.
type (
	history struct {
		Steps        []step
		Earlier      string
		Gaps, Limits []string
	}

	step struct {
		Time                                              time.Time
		Kind, Progress                                    string
		SubscriberID, EventID, Topic, Error, Call, Outbox string
		Number, Behind                                    int64
		Change                                            struct{ Action string }
	}
)

// String leaves out the IDs that are hashes.
func (s step) String() string {
	name, _, _ := strings.Cut(s.Call, "/")
	words := []string{s.Progress, s.Kind, s.Change.Action, s.SubscriberID, name}
	if s.Outbox != "" {
		words = append(words, s.Topic)
	}
	return strings.Join(strings.Fields(strings.Join(words, " ")), " ")
}

// run runs a command, and confirms whatever it asks.
func run(t *testing.T, store operator.Store, args ...string) string {
	t.Helper()
	var out strings.Builder
	store = operator.WithLogger(store, watermill.NopLogger{})
	require.NoError(t, operator.Run(await.Unhurried(t.Context()), store, args, strings.NewReader("yes\n"), &out), out.String())
	return out.String()
}

// readHistory returns the zero value if the key has none.
func readHistory(t *testing.T, store operator.Store, key string, flags ...string) history {
	t.Helper()
	var entries []struct {
		Kind    string
		History history
	}
	require.NoError(t, json.Unmarshal([]byte(run(t, store, append([]string{"event", key, "--json"}, flags...)...)), &entries))

	for _, entry := range entries {
		if entry.Kind == "history" {
			return entry.History
		}
	}
	return history{}
}

// AwaitSteps waits until an order's history has exactly these steps, in any order.
func (s *Shop) AwaitSteps(order string, want ...string) {
	s.t.Helper()
	count := func(steps []string) map[string]int {
		counts := make(map[string]int)
		for _, text := range steps {
			counts[text]++
		}
		return counts
	}

	await.Value(s.t, count(want), func() map[string]int {
		var got []string
		for _, found := range readHistory(s.t, s.Store, order).Steps {
			got = append(got, found.String())
		}
		return count(got)
	})
}

// find returns the step with the given description.
func (s *Shop) find(order, description string) step {
	s.t.Helper()
	for _, found := range readHistory(s.t, s.Store, order).Steps {
		if found.String() == description {
			return found
		}
	}
	require.FailNow(s.t, fmt.Sprintf("order %s has no step %q", order, description))
	return step{}
}

// page returns a page's HTML with its characters unescaped.
func page(t *testing.T, ui http.Handler, query string) string {
	t.Helper()
	w := httptest.NewRecorder()
	ui.ServeHTTP(w, httptest.NewRequestWithContext(await.Unhurried(t.Context()), http.MethodGet, "/?"+query, http.NoBody))
	require.Equal(t, http.StatusOK, w.Code, w.Body.String())
	return html.UnescapeString(w.Body.String())
}

// UI returns the web UI for a visitor who may make changes.
func UI(store operator.Store) http.Handler {
	return operator.Handler(store, func(*http.Request) (string, bool) { return "ann", true })
}
