package shoptest

import (
	"encoding/json"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/operator"
	"github.com/watermill-idempotency/idempotency/outbox"
	"github.com/watermill-idempotency/idempotency/postgres"
)

const (
	outboxTable = "idempotency_outbox"
	asideTable  = outboxTable + "_aside"

	// refusedOrder is the second of customer a's three orders. Customer b's order comes last.
	refusedOrder = "a2"
)

// Refusal describes a label that the broker won't accept, and how an operator repairs it.
type Refusal struct {
	// Padding makes the label too large. If it's 0, the label goes to a topic that doesn't exist instead.
	Padding int
	// Error is part of the broker's error.
	Error string

	// IsKeyed gives the outbox the customer as its ordering key.
	IsKeyed bool
	// SetsAside makes the operator set the label aside and resend it, instead of correcting it in place.
	SetsAside bool
}

// Name returns the name of a subtest.
func (r Refusal) Name() string {
	name := "InPlace"
	if r.SetsAside {
		name = "SetAside"
	}
	if r.IsKeyed {
		name += "WithKey"
	}
	return name
}

// RefusedMessage has the broker refuse a label in the outbox, and repairs it with the CLI. The shop's subscriber must
// deliver one message at a time.
func RefusedMessage(t *testing.T, s *Shop, r Refusal) {
	t.Helper()
	i := Launch(t, func() *Instance { return s.newRefusedInstance(t, r) })
	s.Order(t, "a1", refusedOrder, "a3", "b1")

	ahead, behind := "a1", " a3 b1"
	if r.IsKeyed {
		ahead, behind = "a1 b1", " a3"
	}
	await.Value(t, 4, func() int { return s.Count(t, "select count(*) from effect where handler = 'create-label'") })
	s.awaitNotedLabels(t, r, ahead)

	var refused storedLabel
	await.True(t, func() bool {
		refused = s.firstLabel(t, outboxTable)
		return strings.Contains(refused.Error, r.Error)
	}, "the outbox doesn't show the broker's error")
	require.Equal(t, "label-"+refusedOrder, refused.UUID)

	number, payload := strconv.FormatInt(refused.Number, 10), string(NewOrder(refusedOrder).Payload)
	correction := []string{"--to", s.Labels}
	if r.Padding > 0 {
		correction = []string{"-"}
	}

	if r.SetsAside {
		s.operate(t, "", "set-aside", "--yes", outboxTable, number)
		s.awaitNotedLabels(t, r, ahead+behind)

		aside := s.firstLabel(t, asideTable)
		require.Contains(t, aside.Error, r.Error)
		aside.Error = refused.Error
		require.Equal(t, refused, aside)

		s.operate(t, payload, append([]string{"resend", "--yes", asideTable, number}, correction...)...)
		s.awaitNotedLabels(t, r, ahead+behind+" "+refusedOrder)
	} else {
		s.operate(t, payload, append([]string{"correct-outbox", "--yes", outboxTable, number}, correction...)...)
		s.awaitNotedLabels(t, r, ahead+" "+refusedOrder+behind)
	}

	await.Value(t, 0, func() int { return s.Count(t, "select count(*) from "+outboxTable) })
	require.Zero(t, s.Count(t, "select count(*) from "+asideTable))
	s.RequireProcessedOnce(t, i, "a1", refusedOrder, "a3", "b1")
	require.Empty(t, s.DeadLetters(t))

	const claims = "select count(*) from idempotency_claim where subscriber_id = 'note-label' and event_id = $1"
	require.Equal(t, 1, s.Count(t, claims, refused.EventID), "the label has kept its event ID")
}

func (s *Shop) newRefusedInstance(t *testing.T, r Refusal) *Instance {
	t.Helper()
	options := []outbox.Option{outbox.WithLogger(watermill.NopLogger{})}
	if r.IsKeyed {
		options = append(options, outbox.WithKey(func(_ string, msg *message.Message) string { return msg.Metadata["customer"] }))
	}

	db := stdlib.OpenDBFromPool(s.Pool)
	t.Cleanup(func() { require.NoError(t, db.Close()) })
	publisher, err := outbox.OpenPublisher(t.Context(), db, s.Publisher(t), options...)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, publisher.Shutdown()) })

	i := s.NewInstance(t, s.Store)
	i.Consume(t, s, "create-label", s.Orders, func(msg *message.Message) error {
		id, topic := OrderOf(msg), s.Labels
		label := message.NewMessageWithContext(msg.Context(), "label-"+id, msg.Payload)
		label.Metadata.Set("customer", id[:1])
		label.Metadata.Set(idempotency.EventIDMetadata, idempotency.OutgoingID(msg.Context(), "label"))
		if id == refusedOrder && r.Padding > 0 {
			label.Payload = []byte(strconv.Quote(id + strings.Repeat("x", r.Padding)))
		} else if id == refusedOrder {
			topic += "_misspelled"
		}

		if err := publisher.Publish(topic, label); err != nil {
			return err
		}
		return s.Write(msg.Context(), "create-label", id)
	})
	i.Consume(t, s, "note-label", s.Labels, func(msg *message.Message) error {
		return s.Write(msg.Context(), "note-label", OrderOf(msg))
	})
	publisher.Start(t.Context(), i.Router)
	return i
}

// awaitNotedLabels waits until the consumer has had exactly these effects, in this order. A keyed outbox only keeps
// the order of each customer's labels.
func (s *Shop) awaitNotedLabels(t *testing.T, r Refusal, want string) {
	t.Helper()
	labels, order := strings.Fields(want), "number"
	if r.IsKeyed {
		slices.SortStableFunc(labels, func(a, b string) int { return strings.Compare(a[:1], b[:1]) })
		order = "left(event_id, 1), number"
	}

	await.Value(t, map[string]int{strings.Join(labels, " "): 1}, func() map[string]int {
		return s.Counts(t, "select string_agg(event_id, ' ' order by "+order+"), 1 from effect where handler = 'note-label' group by handler")
	})
}

// storedLabel is part of the JSON that the CLI prints for a message.
type storedLabel struct {
	Number, Bytes               int64
	Topic, UUID, EventID, Error string
}

func (s *Shop) firstLabel(t *testing.T, table string) storedLabel {
	t.Helper()
	var entries []struct{ Outbox storedLabel }
	require.NoError(t, json.Unmarshal([]byte(s.operate(t, "", "outbox", table, "--json")), &entries))
	require.Len(t, entries, 1)
	return entries[0].Outbox
}

// operate runs a command of the CLI, and returns its output.
func (s *Shop) operate(t *testing.T, input string, args ...string) string {
	t.Helper()
	store, err := postgres.New(t.Context(), s.Direct)
	require.NoError(t, err)

	var out strings.Builder
	require.NoError(t, operator.Run(t.Context(), store, args, strings.NewReader(input), &out))
	return out.String()
}
