package pauses_test

import (
	"bufio"
	"context"
	"errors"
	"log/slog"
	"os"
	"strings"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/jackc/pgx/v5/stdlib"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/brokers"
	"github.com/watermill-idempotency/idempotency/integration/internal/killtest"
	"github.com/watermill-idempotency/idempotency/internal/core/pause"
	"github.com/watermill-idempotency/idempotency/internal/limits"
	"github.com/watermill-idempotency/idempotency/outbox"
	"github.com/watermill-idempotency/idempotency/parking"
	"github.com/watermill-idempotency/idempotency/postgres"
)

// These name the handlers and their topics. The tests pause the first, which sends a message to the second for each event.
const orders, labels = "orders", "labels"

// slow is the payload of an event that still runs when its instance has noticed a pause and has left the broker.
const slow, slowTime = "slow", 2 * limits.PauseInterval

// hopeless is the payload of an event that never succeeds.
const hopeless = "hopeless"

var errPaper = errors.New("out of paper")

// A service notes events such as "7/1" and "7/2", which have the ordering key "7".
type service struct {
	broker
	// HasParking replaces PoisonQueue, and lets some attempts fail.
	HasParking bool
	// HasBatches also replaces the returned messages by the outbox.
	HasBatches bool
	// HasCall spends the time of each event in Call.Once.
	HasCall bool

	store  *postgres.Store
	random killtest.Random
}

func newEvent(id, payload string) *message.Message {
	msg := message.NewMessage(id, []byte(payload))
	key, _, _ := strings.Cut(id, "/")
	msg.Metadata.Set(brokers.KeyMetadata, key)
	return msg
}

func keyOf(msg *message.Message) string { return msg.Metadata.Get(brokers.KeyMetadata) }

//nolint:contextcheck // The pools last as long as the process.
func (s service) Serve(ctx context.Context, random killtest.Random) error {
	library, adapter := reporter("library").logger(), reporter("adapter").logger()
	pool := s.pool()
	s.store, s.random = killtest.Must(postgres.New(ctx, pool)), random
	s.store.Operator = reportingOperator{s.store.Operator}
	router := killtest.Must(message.NewRouter(message.RouterConfig{}, reporter("router").logger()))
	router.AddMiddleware(reportDeliveries, killtest.Must(middleware.PoisonQueue(reporter("dead"), "dead")))
	options := []idempotency.Option{idempotency.WithSubscriberPrefix(""), idempotency.WithPause(), idempotency.WithLogger(library)}
	subscriber, publisher := s.subscriber(s.topic(orders), adapter), s.publisher()
	if s.HasParking {
		subscriber = parking.Wrap(subscriber, parking.WithKey(keyOf), parking.WithBackoff(200*time.Millisecond, time.Second))
		options = append(options, idempotency.WithRetries(0))
	}
	killtest.Must(idempotency.New(s.store, options...)).Install(router, orders, labels) // One test has no consumer group, so it needs the names.

	if s.HasBatches {
		stored := killtest.Must(outbox.OpenPublisher(ctx, stdlib.OpenDBFromPool(pool), publisher, outbox.WithLogger(library)))
		defer func() { _ = stored.Shutdown() }()
		stored.Start(ctx, router)
		idempotency.AddOrderedBatchHandler(router, orders, s.topic(orders), subscriber, func(msgs []*message.Message) (err error) {
			for i := 0; i < len(msgs) && err == nil; i++ {
				label, failure := s.handle(msgs[i])
				err = errors.Join(failure, stored.Publish(s.topic(labels), label))
			}
			return err
		})
	} else {
		router.AddHandler(orders, s.topic(orders), subscriber, s.topic(labels), publisher, func(msg *message.Message) ([]*message.Message, error) {
			label, err := s.handle(msg)
			return []*message.Message{label}, err
		})
	}
	router.AddConsumerHandler(labels, s.topic(labels), s.subscriber(s.topic(labels), adapter), func(msg *message.Message) error {
		return s.note(labels, msg)
	})

	go func() {
		<-router.Running()
		killtest.Report("running", "")
		s.obey()
	}()
	return router.Run(ctx)
}

// handle writes after its work, so that an event that overtakes it gets an earlier row.
func (s service) handle(msg *message.Message) (label *message.Message, err error) {
	label = newEvent(msg.UUID, "label")
	label.SetContext(msg.Context())
	if s.HasCall {
		call := idempotency.Call[string, bool]{Name: "print", Do: s.print, Repeat: time.Hour, Timeout: 3 * slowTime}
		_, err = call.Once(msg.Context(), msg.UUID, string(msg.Payload))
	} else {
		err = s.work(msg.Context(), string(msg.Payload))
	}
	if err == nil {
		err = s.note(orders, msg)
	}
	if err == nil && s.HasParking && string(msg.Payload) != slow && s.random.IntN(20) == 0 {
		err = errPaper
	}
	return label, err
}

// print is a service that remembers no keys. So its rows show each repeated call.
func (s service) print(ctx context.Context, key, payload string) (bool, error) {
	_, err := s.store.DB().Exec(ctx, "insert into call values ($1)", key)
	return true, errors.Join(err, s.work(ctx, payload))
}

func (s service) work(ctx context.Context, payload string) error {
	if payload == hopeless {
		return idempotency.Permanent(errPaper)
	}
	duration := s.random.Duration(10 * time.Millisecond)
	if payload == slow {
		killtest.Report(slow, "")
		duration = slowTime
	}
	select {
	case <-time.After(duration):
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

func (s service) note(handler string, msg *message.Message) error {
	key, number, _ := strings.Cut(msg.UUID, "/")
	_, err := s.store.DB().Exec(msg.Context(), "insert into effect (handler, event_key, number) values ($1, $2, $3::text::int)", handler, key, number)
	return err
}

// obey follows the lines of the test. They switch the network, or are events for GoChannel, which no other process can reach.
func (s service) obey() {
	queues := map[string]chan *message.Message{}
	for _, name := range []string{orders, labels} {
		queue := make(chan *message.Message, 10_000)
		queues[name] = queue
		go func() {
			for msg := range queue {
				// The test misses the effect if this fails.
				_ = channels.Publish(s.topic(name), msg)
			}
		}()
	}
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		switch words := strings.Fields(lines.Text()); words[0] {
		case "down":
			network.Down()
			killtest.Report("down", "")
		case "up":
			network.Up()
		default:
			queues[words[0]] <- newEvent(words[1], words[2])
		}
	}
}

// reportingOperator shows when an instance asks for the pause. It has then finished all that followed from the answer before.
type reportingOperator struct{ idempotency.Operator }

func (o reportingOperator) Lookup(ctx context.Context, key idempotency.Key) (*idempotency.Record, error) {
	if key == idempotency.Key(pause.Key(orders)) {
		killtest.Report("asks", "")
	}
	return o.Operator.Lookup(ctx, key)
}

func reportDeliveries(next message.HandlerFunc) message.HandlerFunc {
	return func(msg *message.Message) ([]*message.Message, error) {
		if count := msg.Metadata.Get("x-delivery-count"); count != "" && message.HandlerNameFromCtx(msg.Context()) == orders {
			killtest.Report("deliveries", count)
		}
		return next(msg)
	}
}

// stateLines holds the words that a handler logs when it enters each state.
var stateLines = map[string]string{"paused": "the handler is paused", "resumed": "the handler has resumed"}

// A reporter passes log lines or dead letters to the test.
type reporter string

func (r reporter) logger() watermill.LoggerAdapter {
	return watermill.NewSlogLogger(slog.New(slog.NewTextHandler(r, nil)))
}

func (r reporter) Write(line []byte) (int, error) {
	text := strings.TrimSpace(string(line))
	killtest.Report(string(r), text)
	for state, words := range stateLines {
		if strings.Contains(text, words) {
			killtest.Report(state, "")
		}
	}
	return len(line), nil
}

func (r reporter) Publish(_ string, msgs ...*message.Message) error {
	killtest.Report(string(r), msgs[0].UUID+" "+msgs[0].Metadata.Get(middleware.ReasonForPoisonedKey))
	return nil
}

func (reporter) Close() error { return nil }
