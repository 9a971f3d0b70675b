//go:build docs

package docs

import (
	"errors"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"
)

func TestTableOfYourOwnSkipsDuplicatesAndHasItsFaults(t *testing.T) {
	t.Parallel()
	pool := newPool(t, labelTable+"; create table processed (handler text, event_id text, primary key (handler, event_id))")
	router, broker, out := newPlainRouter(t), newBlockingBroker(), &flakyPublisher{}
	poisonQueue, err := middleware.PoisonQueue(out, "orders.dead")
	require.NoError(t, err)
	router.AddMiddleware(poisonQueue)
	router.AddHandler("label", "orders", broker, "labels", out, skipDuplicates(pool, "label", func(tx pgx.Tx, msg *message.Message) ([]*message.Message, error) {
		_, err := tx.Exec(msg.Context(), "insert into label values ($1)", string(msg.Payload))
		return []*message.Message{msg.Copy()}, err
	}))
	run(t, router)
	deliver := func(id, order string) {
		require.NoError(t, broker.Publish("orders", message.NewMessage(id, []byte(order))))
	}

	deliver("1", "O-1") // The publisher refuses its message, so the broker redelivers the event.
	deliver("2", "O-2")
	deliver("2", "O-2")
	deliver("2", "reused ID")
	deliver("", "O-3")
	deliver("", "second empty ID")

	require.Equal(t, "O-1 O-2 O-3", query(t, pool, "select string_agg(order_id, ' ' order by order_id) from label"))
	require.Equal(t, []string{"labels O-2", "labels O-3"}, out.published, "the message of O-1 is lost")

	pool.Close()
	deliver("4", "O-4")

	require.Contains(t, out.published, "orders.dead O-4", "a healthy event becomes a dead letter without the database")
}

// flakyPublisher refuses its first message, and records the topics and payloads of the others.
type flakyPublisher struct {
	calls     int
	published []string
}

func (p *flakyPublisher) Publish(topic string, msgs ...*message.Message) error {
	if p.calls++; p.calls == 1 {
		return errors.New("the broker is down")
	}
	p.published = append(p.published, topic+" "+string(msgs[0].Payload))
	return nil
}

func (*flakyPublisher) Close() error { return nil }
