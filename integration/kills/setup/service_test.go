package setup_test

import (
	"context"
	"encoding/json"
	"errors"
	"os"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/components/cqrs"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/brokers"
	"github.com/watermill-idempotency/idempotency/integration/internal/killtest"
	"github.com/watermill-idempotency/idempotency/outbox"
	"github.com/watermill-idempotency/idempotency/parking"
	"github.com/watermill-idempotency/idempotency/postgres"
)

// service has one handler of each kind, in two chains:
//
//	orders ─▶ plain ─────▶ CQRS bus ─▶ labels ─▶ cqrs
//	orders ─▶ returning ─▶ counts ───▶ batch
//
// No handler sets an ordering key or event ID, so the second in each chain depends on the middleware
// for both.
type service struct {
	Broker, Database string

	// Prefix starts every subscriber ID and topic.
	Prefix string

	// IsRenamed stands for the next release, which renames the plain handler and accepts the poison event.
	IsRenamed bool
	// KeepsID gives the renamed handler its old subscriber ID.
	KeepsID bool
}

// event is the payload of every message.
type event struct {
	Number   int
	IsPoison bool

	// Trap names the point at which the event waits for a kill, as long as the table trap lists it.
	Trap string
}

// Serve implements [killtest.Service].
func (s service) Serve(ctx context.Context, _ killtest.Random) error {
	pool := killtest.Must(pgxpool.New(ctx, s.Database))
	defer pool.Close()
	store := killtest.Must(postgres.Open(ctx, pool))

	options := []idempotency.Option{
		idempotency.WithSubscriberPrefix(s.Prefix),
		idempotency.WithOrderingKey(brokers.KeyMetadata),
		idempotency.WithRetention(30 * 24 * time.Hour),
		idempotency.WithOutgoingIDs(),
		idempotency.WithPause(),
		idempotency.WithObservers(reportDuplicate),
	}
	if s.KeepsID {
		options = append(options, idempotency.WithSubscriberIDs(map[string]string{"renamed": s.Prefix + "plain"}))
	}
	idem := killtest.Must(idempotency.New(store, options...))

	pub, sub, err := brokers.PubSubs[s.Broker].New()
	if err != nil {
		return err
	}
	publisher := killtest.Must(outbox.Open(ctx, idem, pub))
	defer func() { _ = publisher.Shutdown() }()

	router := message.NewDefaultRouter(watermill.NopLogger{})
	idem.Install(router)
	h := &handlers{service: s, db: store.DB()}
	if err := h.addTo(router, parking.Wrap(sub), publisher); err != nil {
		return err
	}

	go func() {
		<-router.Running()
		killtest.Report("running", "")
	}()
	err = router.Run(ctx)
	if errors.Is(err, idempotency.ErrSetup) {
		killtest.Report("refused", err.Error())
		<-ctx.Done()
	}
	return err
}

func reportDuplicate(_ context.Context, result idempotency.Result) {
	if result.Outcome == idempotency.Duplicate {
		killtest.Report("duplicate", result.Handler)
	}
}

type handlers struct {
	service

	db  postgres.Pool
	bus *cqrs.EventBus
}

func (h *handlers) addTo(router *message.Router, sub message.Subscriber, pub message.Publisher) error {
	labels := h.Prefix + "labels"
	h.bus = killtest.Must(cqrs.NewEventBusWithConfig(pub, cqrs.EventBusConfig{
		GeneratePublishTopic: func(cqrs.GenerateEventPublishTopicParams) (string, error) { return labels, nil },
		Marshaler:            cqrs.JSONMarshaler{},
	}))
	processor := killtest.Must(cqrs.NewEventProcessorWithConfig(router, cqrs.EventProcessorConfig{
		GenerateSubscribeTopic: func(cqrs.EventProcessorGenerateSubscribeTopicParams) (string, error) { return labels, nil },
		SubscriberConstructor:  func(cqrs.EventProcessorSubscriberConstructorParams) (message.Subscriber, error) { return sub, nil },
		Marshaler:              cqrs.JSONMarshaler{},
	}))

	name := "plain"
	if h.IsRenamed {
		name = "renamed"
	}
	router.AddConsumerHandler(name, h.Prefix+"orders", sub, h.plain)
	router.AddHandler("returning", h.Prefix+"orders", sub, h.Prefix+"counts", pub, h.returning)
	idempotency.AddOrderedBatchHandler(router, "batch", h.Prefix+"counts", sub, h.batch)
	return processor.AddHandlers(cqrs.NewEventHandler("cqrs", h.cqrs))
}

func (h *handlers) plain(msg *message.Message) error {
	e, err := h.write("plain", msg)
	if err != nil {
		return err
	}
	if err := h.bus.Publish(msg.Context(), e); err != nil {
		return err
	}
	return h.mayHang(msg.Context(), "plain", e)
}

func (h *handlers) returning(msg *message.Message) ([]*message.Message, error) {
	e, err := h.write("returning", msg)
	if err != nil {
		return nil, err
	}

	count := message.NewMessage(watermill.NewUUID(), msg.Payload)
	afterCommit := func(ctx context.Context) error { return h.mayHang(ctx, "after the commit", e) }
	return []*message.Message{count}, errors.Join(
		h.mayHang(msg.Context(), "returning", e),
		idempotency.AfterCommit(msg.Context(), afterCommit),
	)
}

func (h *handlers) cqrs(ctx context.Context, _ *event) error {
	e, err := h.write("cqrs", cqrs.OriginalMessageFromCtx(ctx)) //nolint:contextcheck // The message has that context.
	if err != nil {
		return err
	}
	return h.mayHang(ctx, "cqrs", e)
}

func (h *handlers) batch(msgs []*message.Message) error {
	// The test locks this table to let events pile up.
	if _, err := h.db.Exec(msgs[0].Context(), "select from gate"); err != nil {
		return err
	}

	for _, msg := range msgs {
		e, err := h.write("batch", msg)
		if err != nil {
			return err
		}
		if err := h.mayHang(msg.Context(), "batch", e); err != nil {
			return err
		}
	}
	return nil
}

// write stores the effect of a message. The poison event fails after its write, which has to roll back.
func (h *handlers) write(handler string, msg *message.Message) (event, error) {
	var e event
	if err := json.Unmarshal(msg.Payload, &e); err != nil {
		return e, err
	}

	const insert = "insert into effect (handler, event_key, number, process) values ($1, $2, $3, $4)"
	if _, err := h.db.Exec(msg.Context(), insert, handler, msg.Metadata.Get(brokers.KeyMetadata), e.Number, os.Getpid()); err != nil {
		return e, err
	}

	// The returning handler passes the poison on, so that it also gets into a batch.
	if e.IsPoison && !h.IsRenamed && handler != "returning" {
		return e, idempotency.Permanent(errors.New("poison"))
	}
	return e, nil
}

func (h *handlers) mayHang(ctx context.Context, point string, e event) error {
	if e.Trap != point {
		return nil
	}

	found, err := h.db.Exec(ctx, "select from trap where point = $1", point)
	if err != nil || found.RowsAffected() == 0 {
		return err
	}
	killtest.Report("trapped", point)
	select {}
}
