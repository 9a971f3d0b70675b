package outbox_test

import (
	"context"
	"errors"
	"maps"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/components/cqrs"
	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/outbox"
)

var errPaper = errors.New("out of paper")

type LabelCreated struct{ Order int }

func TestPublishCommitsWithTheHandler(t *testing.T) {
	t.Parallel()
	forEachStore(t, func(t *testing.T, s *service) {
		t.Helper()
		bus, err := cqrs.NewEventBusWithConfig(s, cqrs.EventBusConfig{
			GeneratePublishTopic: func(p cqrs.GenerateEventPublishTopicParams) (string, error) { return p.EventName, nil },
			Marshaler:            cqrs.JSONMarshaler{GenerateName: cqrs.StructName},
		})
		require.NoError(t, err)
		createLabels := func(ctx context.Context) error {
			return errors.Join(bus.Publish(ctx, LabelCreated{1}), bus.Publish(ctx, LabelCreated{2}))
		}

		require.ErrorIs(t, s.handle(t, func(ctx context.Context) error { return errors.Join(createLabels(ctx), errPaper) }), errPaper)
		afterRollback := s.waiting(t)
		require.NoError(t, s.handle(t, createLabels))

		require.Zero(t, afterRollback)
		require.Equal(t, 2, s.waiting(t))
		broker := newBroker()
		s.forward(t, broker)
		for i, msg := range broker.receive(t, 2) {
			require.Equal(t, "LabelCreated", msg.topic)
			require.JSONEq(t, `{"Order":`+strconv.Itoa(i+1)+`}`, string(msg.Payload))
		}
	})
}

func TestPublishInATransactionOfYourOwn(t *testing.T) {
	t.Parallel()
	s := setup(t)
	ofSQL, err := s.db.BeginTx(t.Context(), nil)
	require.NoError(t, err)
	ofPgx, err := s.pool.Begin(t.Context())
	require.NoError(t, err)

	require.NoError(t, s.Publish("labels", label(outbox.InTx(t.Context(), ofSQL), "sql")))
	require.NoError(t, s.Publish("labels", label(outbox.InTx(t.Context(), ofPgx), "pgx")))

	require.Zero(t, s.waiting(t))
	require.NoError(t, ofSQL.Commit())
	require.Equal(t, 1, s.waiting(t))
	require.NoError(t, ofPgx.Rollback(t.Context()))
	require.Equal(t, 1, s.waiting(t))
}

func TestPublishNeedsATransaction(t *testing.T) {
	t.Parallel()
	s := setup(t)
	var late *message.Message
	require.ErrorIs(t, s.handle(t, func(ctx context.Context) error {
		late = label(ctx, "")

		err := s.Publish("labels", label(ctx, ""), label(t.Context(), "")) //nolint:contextcheck // this is the mistake

		require.ErrorIs(t, err, idempotency.ErrNoTx)
		return nil
	}), idempotency.ErrNoTx)
	inMemory := &service{store: idempotencytest.NewMemStore()}
	require.ErrorIs(t, inMemory.handle(t, func(ctx context.Context) error {
		require.ErrorIs(t, s.Publish("labels", label(ctx, "")), idempotency.ErrNoTx)
		return nil
	}), idempotency.ErrNoTx)

	withoutContext := s.Publish("labels", message.NewMessage("1", nil))
	require.ErrorIs(t, withoutContext, idempotency.ErrNoTx)
	require.ErrorContains(t, withoutContext, "pass the handler's context (or a context from outbox.InTx) to msg.SetContext")
	require.ErrorIs(t, s.Publish("labels", late), idempotency.ErrTxEnded)
	require.Zero(t, s.waiting(t))
}

// If one of two handlers rolled back, the message of the other one would be lost.
func TestPublishKeepsTransactionsApart(t *testing.T) {
	t.Parallel()
	s := setup(t)

	err := s.handle(t, func(one context.Context) error {
		return s.handle(t, func(two context.Context) error { //nolint:contextcheck // it is another message
			return s.Publish("labels", label(one, ""), label(two, ""))
		})
	})

	require.ErrorContains(t, err, "different transactions")
	require.Zero(t, s.waiting(t))
}

func TestPublishRefusesMessagesBeforeTheDatabaseDoes(t *testing.T) {
	t.Parallel()
	s := setup(t)
	for name, test := range map[string]struct {
		topic, uuid string
		metadata    message.Metadata
	}{
		"no topic":                       {"", "1", nil},
		"UUID is not UTF-8":              {"labels", "\xff", nil},
		"name of metadata is not UTF-8":  {"labels", "1", message.Metadata{"\xff": ""}},
		"value of metadata is not UTF-8": {"labels", "1", message.Metadata{"source": "\xff"}},
	} {
		var refusal error
		err := s.handle(t, func(ctx context.Context) error {
			invalid := message.NewMessageWithContext(ctx, test.uuid, nil)
			invalid.Metadata = test.metadata

			refusal = s.Publish(test.topic, label(ctx, ""), invalid)

			tx, err := idempotency.TxFromContext[pgx.Tx](ctx)
			require.NoError(t, err)
			_, err = tx.Exec(ctx, "select 1")
			require.NoError(t, err, "%s: the transaction is aborted", name)
			return nil
		})

		require.Error(t, refusal, name)
		require.ErrorIs(t, err, refusal, name)
	}
	require.Zero(t, s.waiting(t))
}

// The messages share a map that also belongs to the handler.
func TestPublishDoesNotWriteToMetadata(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s := setup(t)
		headers := message.Metadata{"source": "shop"}
		before := maps.Clone(headers)
		broker := newBroker()

		require.NoError(t, s.handle(t, func(ctx context.Context) error {
			one, two := message.NewMessageWithContext(ctx, "", nil), message.NewMessageWithContext(ctx, "", nil)
			one.Metadata, two.Metadata = headers, headers
			return s.Publish("labels", one, two)
		}))

		s.forward(t, broker)
		messages := broker.receive(t, 2)
		require.Equal(t, before, headers)
		require.Equal(t, before, messages[0].Metadata)
		require.NotEmpty(t, messages[0].UUID)
		require.NotEqual(t, messages[0].UUID, messages[1].UUID)
	})
}

func TestPublishKeepsTheDelay(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s, broker, due := setup(t), newBroker(), delay.For(time.Hour)
		want := message.NewMessage("", nil)
		delay.Message(want, due)
		publisher := s.openPublisher(t, broker, outbox.WithBrokerDelays())

		require.NoError(t, s.handle(t, func(ctx context.Context) error {
			return publisher.Publish("reminders", label(delay.WithContext(ctx, due), "later"), label(ctx, "now"))
		}))

		s.forward(t, broker)
		messages := broker.receive(t, 2)
		require.Equal(t, want.Metadata, messages[0].Metadata)
		require.Empty(t, messages[1].Metadata)
	})
}

// Tracing adds metadata when a message is forwarded. If that panics, the message holds up those behind it.
func TestForwardedMessagesHaveMetadata(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s := setup(t)
		broker := newBroker()
		broker.refuse = func(msg *message.Message) error {
			msg.Metadata.Set("traceparent", "1")
			return nil
		}

		require.NoError(t, s.handle(t, func(ctx context.Context) error {
			msg := &message.Message{UUID: "1"}
			msg.SetContext(ctx)
			return s.Publish("labels", msg)
		}))

		s.forward(t, broker)
		broker.receive(t, 1)
	})
}

// The modes differ in who knows the types of parameters. PgBouncer needs some of them.
func TestMessagesAreForwardedUnchanged(t *testing.T) {
	t.Parallel()
	for _, mode := range []pgx.QueryExecMode{
		pgx.QueryExecModeCacheStatement, pgx.QueryExecModeCacheDescribe, pgx.QueryExecModeDescribeExec,
		pgx.QueryExecModeExec, pgx.QueryExecModeSimpleProtocol,
	} {
		t.Run(mode.String(), func(t *testing.T) {
			t.Parallel()
			pgtest.Simulate(t, func(t *testing.T) {
				config := pgtest.Config(t, 4)
				config.ConnConfig.DefaultQueryExecMode = mode
				s := setupWith(t, config)
				broker := newBroker()
				payloads := []string{"", "\x00\xff<&>", strings.Repeat("x", 1<<17)}
				for i := range 250 {
					payloads = append(payloads, strconv.Itoa(i))
				}
				metadata := message.Metadata{"name\x00<&>\u2028": "välue\x00"}
				var want []*message.Message

				require.NoError(t, s.handle(t, func(ctx context.Context) error {
					for _, payload := range payloads {
						msg := label(ctx, payload)
						msg.UUID += "\x00 and more than 36 bytes"
						msg.Metadata = metadata
						want = append(want, msg)
					}
					return s.Publish("labels", want...)
				}))

				s.forward(t, broker)
				for i, msg := range broker.receive(t, len(want)) {
					require.True(t, want[i].Equals(msg.Message), "message %d", i)
				}
			})
		})
	}
}

func TestPublishIgnoresTheSearchPath(t *testing.T) {
	t.Parallel()
	s := setup(t)

	err := s.handle(t, func(ctx context.Context) error {
		tx, err := idempotency.TxFromContext[pgx.Tx](ctx)
		if err != nil {
			return err
		}
		if _, err := tx.Exec(ctx, "set local search_path = ''"); err != nil {
			return err
		}
		return s.Publish("labels", label(ctx, ""))
	})

	require.NoError(t, err)
	require.Equal(t, 1, s.waiting(t))
}

// A router closes its publishers while handlers still run.
func TestPublishAfterClose(t *testing.T) {
	t.Parallel()
	s := setup(t)

	require.NoError(t, s.Close())
	s.publish(t, "")

	require.Equal(t, 1, s.waiting(t))
}
