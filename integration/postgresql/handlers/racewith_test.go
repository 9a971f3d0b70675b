package handlers

import (
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/integration/internal/handlertest"
)

func TestLastOneShips(t *testing.T) {
	t.Parallel()
	handlertest.LastOneShips(t, database(t))
}

func TestRaceWithSeesEachKindOfShipment(t *testing.T) {
	t.Parallel()
	for want, service := range map[string]handlertest.Steps{
		"+ (null): column=purchase.shipped_at": {Ship: handlertest.ShipWithTime},
		"- (published): topic=shipped":         {Publishes: true},
		"- (effects): effect=mail":             {Mails: true},
	} {
		t.Run(want, func(t *testing.T) {
			t.Parallel()
			service.Database = database(t)

			finding := handlertest.Find(t, server(t), service.Start, message.NewMessage("paid", nil))

			handlertest.RequireParts(t, finding, handlertest.NeitherOrder, want)
		})
	}
}

// Otherwise, the first event would take both steps, and the race would prove nothing.
func TestRaceWithNeedsTheTopicOfTheFirstEvent(t *testing.T) {
	t.Parallel()
	service := func(s *idempotencytest.Service) *message.Router {
		router := handlertest.Steps{Database: database(t), Ship: handlertest.Ship}.Start(s)
		s.Topic = ""
		return router
	}

	handlertest.RequireParts(t, handlertest.Find(t, server(t), service, message.NewMessage("paid", nil)), "RaceWith", "set Service.Topic")
}

func TestRaceWithHeedsMayDiffer(t *testing.T) {
	t.Parallel()
	service := func(s *idempotencytest.Service) *message.Router {
		s.MayDiffer("purchase.shipped_at")
		return handlertest.Steps{Database: database(t), Ship: handlertest.ShipWithTime}.Start(s)
	}

	handlertest.RequireParts(t, handlertest.Find(t, server(t), service, message.NewMessage("paid", nil)))
}

// racing is a service that executes the payload of each event, with "; " between its statements.
func racing(t *testing.T, topic string, partner *message.Message) handlertest.Start {
	t.Helper()
	return func(s *idempotencytest.Service) *message.Router {
		s.RaceWith(topic, partner)
		router, store := database(t).Router(s, schema)
		router.AddConsumerHandler("execute", "orders", s.Broker, func(msg *message.Message) error {
			for statement := range strings.SplitSeq(string(msg.Payload), "; ") {
				if _, err := store.DB().ExecContext(msg.Context(), statement); err != nil {
					return err
				}
			}
			return nil
		})
		return router
	}
}

func TestRaceWith(t *testing.T) {
	t.Parallel()
	const (
		takeA, takeB = handlertest.TakeStock, "update stock set n = n - 1 where sku = 'B'"
		ship         = "insert into shipment (order_id) values ('O-104')"
		copyA        = "insert into label select n from stock where sku = 'A'"
		never        = "the event passed to RaceWith wasn't processed"
	)
	for name, c := range map[string]struct {
		event, topic, id, partner string
		want                      []string
	}{
		"only the partner has a gap": {takeA, "", "2", copyA + "; " + copyA, []string{handlertest.NeitherOrder, copyA}},
		"orders that differ":         {takeA, "", "2", "update stock set n = 2 * n where sku = 'A'", nil},
		"deadlock":                   {takeA + "; " + takeB, "", "2", ship + "; " + takeB + "; " + takeA, nil},
		"time in one order":          {takeA, "", "2", "insert into shipment (order_id) select 'O-104' from stock where sku = 'A' and n = 100", nil},
		"only one order succeeds":    {takeA, "", "2", "select 1 / (100 - n) from stock where sku = 'A'", nil},
		"wrong topic":                {takeA, "stock", "2", takeB, []string{never, "check the event's topic, pass its handler's name to Install"}},
		"same ID":                    {takeA, "", "1", takeB, []string{never, "different content"}},
		"error":                      {takeA, "", "2", "select 1 / 0", []string{never, "division by zero"}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			service := racing(t, c.topic, message.NewMessage(c.id, []byte(c.partner)))

			finding := handlertest.Find(t, server(t), service, message.NewMessage("1", []byte(c.event)))

			handlertest.RequireParts(t, finding, c.want...)
		})
	}
}
