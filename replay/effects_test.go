package replay_test

import (
	"context"
	"errors"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/parking"
	"github.com/watermill-idempotency/idempotency/replay"
)

func TestReplayPublishesNothing(t *testing.T) {
	t.Parallel()
	s := newShop(t)
	s.publisher, s.awaited = &s.published, "select count(*) from idempotency_outbox"

	var callbacks, emails atomic.Int64
	newMessage := func(ctx context.Context) *message.Message {
		return message.NewMessageWithContext(ctx, watermill.NewUUID(), nil)
	}
	s.addHandlers = func(router *message.Router, sub message.Subscriber) {
		router.AddHandler("label", "orders", sub, "returned", &s.published, func(msg *message.Message) ([]*message.Message, error) {
			ctx := msg.Context()
			if !replay.IsRunning(ctx) {
				emails.Add(1)
			}

			delayed := newMessage(ctx)
			delay.Message(delayed, delay.For(time.Hour))
			return []*message.Message{newMessage(ctx)}, errors.Join(
				s.handle(msg),
				s.publisher.Publish("stored", newMessage(ctx), delayed),
				idempotency.AfterCommit(ctx, func(context.Context) error { callbacks.Add(1); return nil }))
		}).AddMiddleware(func(next message.HandlerFunc) message.HandlerFunc {
			return func(msg *message.Message) ([]*message.Message, error) {
				messages, err := next(msg)
				return append(messages, newMessage(t.Context())), err
			}
		})
	}
	s.incident()

	out := s.succeeds(whole)

	s.requireRight()
	require.Equal(t, []int64{36, 12, 12}, []int64{s.published.Load(), callbacks.Load(), emails.Load()})
	require.Equal(t, "12", s.value("select count(*) from idempotency_outbox_delayed"))
	require.Equal(t, "0", s.value("select count(*) from idempotency_outbox"))
	require.Contains(t, out, "messages weren't published again")
	require.Empty(t, s.log.With("level=ERROR"))

	// An archive can't say whether the handler has ever received an event without a claim.
	s.sql("delete from idempotency_claim where event_id = 'o-00'")
	s.refuses(rebuild, "may never have been sent")
}

func TestUnpublishedMessagesKeepTheirClaims(t *testing.T) {
	t.Parallel()
	s := newShop(t).incident()
	s.sql(`insert into idempotency_produced_message values ('shipping.label', 'o-05', 1, '', '{}', '')`)

	s.refuses(whole, "aren't published yet")
}

func TestReplayRepeatsNoCall(t *testing.T) {
	t.Parallel()
	s := newShop(t)

	var charges atomic.Int64
	charge := idempotency.Call[int, int]{Name: "charge", Repeat: time.Hour, Do: func(_ context.Context, _ string, cents int) (int, error) {
		charges.Add(1)
		return cents, nil
	}}
	keyPrefix := ""
	s.before = func(msg *message.Message) error {
		cents := 1
		if s.isBad {
			cents = 100
		}
		_, err := charge.Once(msg.Context(), keyPrefix+msg.UUID, cents)
		return err
	}
	s.incident()

	keyPrefix = "order/"
	s.stops(whole, `"charge/order/o-03" has no record`)
	keyPrefix = ""
	s.stops(whole, "--accept-changed-requests")

	s.sql("update idempotency_call set answer = null where key = 'o-06'; delete from idempotency_call where key = 'o-10'")
	_, err := s.run(t.Context(), strings.NewReader("yes\n"), "")
	require.ErrorContains(t, err, `"charge/o-06" has no response`)
	s.sql("update idempotency_call set answer = '100' where key = 'o-06'")
	s.stops("--accept-changed-requests", "--allow-new-calls")
	require.Equal(t, int64(12), charges.Load())

	out := s.succeeds("--allow-new-calls")

	s.requireRight()
	require.Equal(t, int64(13), charges.Load())
	require.Contains(t, out, "6 calls were made with a different request")
	require.Contains(t, out, "charge/o-03: sent 100, but should have sent 1")
}

func TestCorrectedEventNeedsItsPayload(t *testing.T) {
	t.Parallel()
	s := newShop(t).incident()
	s.addHandlers = func(router *message.Router, sub message.Subscriber) {
		router.AddConsumerHandler("label", "orders", parking.Wrap(sub, parking.WithoutOrder()), s.handle)
	}
	fixed := newOrder("o-12", order{Cents: 13})
	s.archive = append(s.archive, message.NewMessage("o-12", []byte("{broken")))
	s.deliver(s.archive[12])

	s.cli("correct " + handler + " o-12 " + s.file(string(fixed.Payload)))
	s.cli("retry " + handler + " o-12")
	s.awaited = "select count(*) from idempotency_parked"
	s.deliver()

	s.refuses(whole, "--payload ID=FILE")
	s.succeeds(whole + " --payload o-12=" + s.file(string(fixed.Payload)))

	s.deliver(s.archive[12])
	s.archive[12] = fixed
	s.requireRight()
}

func TestPurgeKeepsTheCallsOfTheBacklog(t *testing.T) {
	t.Parallel()
	s := newShop(t)
	charge := idempotency.Call[int, int]{Name: "charge", Do: func(context.Context, string, int) (int, error) { return 1, nil }}
	s.before = func(msg *message.Message) error {
		_, err := charge.Once(msg.Context(), msg.UUID, 1)
		return err
	}
	s.incident()
	s.cli("pause " + handler)
	s.sql("update idempotency_claim set claimed_at = now() - interval '20 days' where event_id = 'pause@0'")
	s.sql("update idempotency_call set begun_at = now() - interval '40 days', held_until = now() - interval '40 days'")

	s.succeeds(whole)
	s.cli("purge-calls charge --older-than 30d")

	require.Equal(t, "12", s.value("select count(*) from idempotency_call"))
}

func TestFinalFailuresStand(t *testing.T) {
	t.Parallel()
	s := newShop(t)
	s.sql("create table rejection (event_id text)")
	rejected := "o-04"
	s.before = func(msg *message.Message) error {
		if msg.UUID != rejected {
			return nil
		}
		err := idempotency.OnFinalFailure(msg.Context(), func(ctx context.Context, _ error) error {
			return s.exec(ctx, "insert into rejection values ($1)", msg.UUID)
		})
		return errors.Join(err, idempotency.Permanent(errors.New("rejected")))
	}
	s.incident()

	// A fix that rejects another event stops, or a later replay would leave that event out.
	rejected = "o-06"
	out, err := s.run(t.Context(), nil, whole+" --table rejection")
	require.ErrorContains(t, err, `stopped at the event "o-06"`)
	require.Contains(t, out, "Leave out 1 final failures")

	rejected = "o-04"
	s.succeeds("")
	rows := s.rows()

	require.Contains(t, s.succeeds(rebuild+" --table rejection"), "1 events failed for good")
	require.Equal(t, rows, s.rows())
	require.Equal(t, "(o-04)", s.table("rejection"))
	require.NotContains(t, s.table("label"), "o-04")
}
