package handlers

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/integration/internal/handlertest"
)

// deadLettering is a service with a PoisonQueue and without retries.
func deadLettering(h handler) handlertest.Start {
	return func(s *idempotencytest.Service) *message.Router {
		_, store := open(s)
		router := s.Handle(store, idempotency.ConsumerHandler(h), idempotency.WithRetries(0))
		poison, err := middleware.PoisonQueue(s.Broker, "dead")
		require.NoError(s, err)
		router.AddMiddleware(poison)
		return router
	}
}

func TestUnprocessedEventIsLogged(t *testing.T) {
	t.Parallel()
	service := deadLettering(func(_ context.Context, _ pgx.Tx, msg *message.Message) error {
		if handlertest.OrderID(msg) == "bad" {
			return errors.New("unknown order")
		}
		return nil
	})
	good, reused := handlertest.OrderPlaced("O-1"), handlertest.OrderPlaced("O-1")
	reused.Payload = []byte("other")
	for name, c := range map[string]struct {
		events []*message.Message
		want   []string
	}{
		"dead letter": {[]*message.Message{good, handlertest.OrderPlaced("bad")}, []string{"not tried: event 2;", "unknown order"}},
		"first":       {[]*message.Message{handlertest.OrderPlaced("bad"), good}, []string{"not tried: event 1;", "unknown order"}},
		"no ID":       {[]*message.Message{good, message.NewMessage("", nil)}, []string{"not tried: event 2;", "has no UUID"}},
		"reused ID":   {[]*message.Message{good, reused}, []string{"not tried: event 2;", "different content"}},
		"duplicate":   {[]*message.Message{good, good, handlertest.OrderPlaced("bad")}, []string{"not tried: event 2;", "not tried: event 3;"}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			handlertest.RequireParts(t, handlertest.Log(t, server(t), service, c.events...), c.want...)
		})
	}
}

func TestLaterEventThatIsLostIsFound(t *testing.T) {
	t.Parallel()
	service := func(s *idempotencytest.Service) *message.Router {
		hasRun := false
		return deadLettering(func(ctx context.Context, tx pgx.Tx, msg *message.Message) error {
			if handlertest.OrderID(msg) == "O-1" {
				return nil
			}
			if hasRun {
				return errors.New("seen before")
			}
			hasRun = true
			return createLabel(ctx, tx, msg)
		})(s)
	}

	handlertest.RequireParts(t, handlertest.Find(t, server(t), service, handlertest.OrderPlaced("O-1"), handlertest.OrderPlaced("O-2")), "the event was lost: it was acked without being processed")
}

// publishing is a service that publishes a payload. It counts a total in memory, which a failed attempt doubles.
func publishing(payload func(total, shipmentID int) string, mayDiffer ...string) handlertest.Start {
	return func(s *idempotencytest.Service) *message.Router {
		s.MayDiffer(mayDiffer...)
		_, store := open(s)
		total := 0
		return s.Handle(store, idempotency.Handler(func(ctx context.Context, tx pgx.Tx, _ *message.Message) ([]*message.Message, error) {
			total += 10
			var id int
			err := tx.QueryRow(ctx, `insert into shipment (order_id) values ('O-104') returning id`).Scan(&id)
			return []*message.Message{message.NewMessage(watermill.NewUUID(), []byte(payload(total, id)))}, err
		}))
	}
}

func TestPayloadsAreCompared(t *testing.T) {
	t.Parallel()
	sent := 0
	for name, c := range map[string]struct {
		service handlertest.Start
		want    []string
	}{
		"text": {publishing(func(total, _ int) string { return fmt.Sprint("total ", total) }), []string{`+ topic:produced: "total 20"`}},
		"field beside a time": {publishing(func(total, _ int) string {
			return fmt.Sprintf(`{"items":[{"total":%d,"at":%q}]}`, total, time.Now())
		}), []string{"- topic:produced.items.total: 10", "+ topic:produced.items.total: 20"}},
		"further field": {publishing(func(total, _ int) string {
			return map[int]string{10: `{}`, 20: `{"again":true}`}[total]
		}), []string{"again"}},

		"random IDs and times": {service: publishing(func(_, id int) string {
			return fmt.Sprintf(`{"id":%d,"ref":%q,"at":%d,%q:1}`, id, watermill.NewUUID(), time.Now().Unix(), watermill.NewUUID())
		})},
		"time in a text": {service: publishing(func(int, int) string { return time.Now().Format(time.RFC3339) })},
		// The order of a small protobuf map is mostly the same.
		"rare change": {service: publishing(func(int, int) string {
			sent++
			// The fourth attempt is the redelivery after the first crash.
			return fmt.Sprint(sent == 4)
		})},
		"MayDiffer": {service: publishing(func(total, _ int) string { return fmt.Sprintf(`{"total":%d}`, total) }, "topic:produced.total")},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			finding := handlertest.Find(t, server(t), c.service, handlertest.OrderPlaced("O-104"))

			handlertest.RequireParts(t, finding, c.want...)
		})
	}
}

func TestWhatIsLeftOutIsLogged(t *testing.T) {
	t.Parallel()

	log := handlertest.Log(t, "sqlite", onSQLite(func(*idempotencytest.Service, *sql.DB) handlertest.SQLHandler {
		return func(ctx context.Context, tx *sql.Tx, _ *message.Message) error {
			_, err := tx.ExecContext(ctx, `insert into label (order_id, at) values ('O-104', ?)`, fmt.Sprintf(`{"total":10,"at":%q}`, time.Now()))
			return err
		}
	}), handlertest.OrderPlaced("O-104"))

	handlertest.RequireParts(t, log, "not compared: label.at;", "not tried: concurrent events; SQLite")
}
