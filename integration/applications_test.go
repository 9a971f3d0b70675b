package integration_test

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"os"
	"os/exec"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/components/cqrs"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/proctest"
)

// application is the shape of a real service in small.
type application struct {
	handlers []string
	start    func(t *testing.T, s *shop, p plan) *instance
	crashes  []crash
	event    func(id string) *message.Message
}

var applications = map[string]application{
	"Publisher": {
		handlers: []string{"create-label", "note-label"}, event: newOrder, crashes: []crash{inHandler, afterCommit, afterPublish},
		start: func(t *testing.T, s *shop, p plan) *instance { t.Helper(); return s.start(t, p) },
	},
	"CQRSGroups": {
		handlers: []string{"create-label", "notify"}, event: newOrderPlaced, crashes: []crash{inHandler, afterCommit},
		start: startCQRS,
	},
}

// useTypicalRepository spreads the ways to write to a database over the brokers.
func useTypicalRepository(p *place) {
	if p.Broker == natsName || p.Broker == redisName {
		p.AckDeadline = 3 * time.Second // how long the events of a killed instance wait
	}
	p.Repository = cmp.Or(map[string]string{
		kafkaName: "GORM", rabbitMQQuorum: "sqlc", rabbitMQ3: "sqlx", watermillSQL: "TxFromContext", watermillSQL4: "TxFromContext4",
	}[p.Broker], p.Repository)
}

func testKills(t *testing.T, s *shop) { t.Helper(); testApplication(t, s, "Publisher") }

func TestCQRSGroups(t *testing.T) {
	t.Parallel()
	testApplication(t, setup(t, kafkaName), "CQRSGroups")
}

// testApplication counts one effect for each event, although events come twice, handlers and publishers fail, and instances
// are killed.
func testApplication(t *testing.T, s *shop, name string) {
	t.Helper()
	a, events := applications[name], eventIDs(12)
	var messages []*message.Message
	for _, id := range events {
		event := a.event(id)
		messages = append(messages, event, event.Copy())
	}

	s.publish(t, s.Orders, messages...)
	for _, at := range a.crashes {
		s.crash(t, name, at)
	}
	s.age(t)

	s.requireOnce(t, a.start(t, s, plan{}), a.handlers, events)
	require.Empty(t, s.deadLetters(t))
}

type orderPlaced struct{ ID string }

func newOrderPlaced(id string) *message.Message {
	msg, _ := cqrs.JSONMarshaler{}.Marshal(orderPlaced{id})
	return msg
}

// startCQRS starts an instance in which two handlers of a group get each event.
func startCQRS(t *testing.T, s *shop, p plan) *instance {
	t.Helper()
	return launch(t, func() *instance {
		i := s.newInstance(t, s.store, p.options...)
		processor, err := cqrs.NewEventGroupProcessorWithConfig(i.Router, cqrs.EventGroupProcessorConfig{
			GenerateSubscribeTopic: func(cqrs.EventGroupProcessorGenerateSubscribeTopicParams) (string, error) { return s.Orders, nil },
			SubscriberConstructor: func(cqrs.EventGroupProcessorSubscriberConstructorParams) (message.Subscriber, error) {
				return s.orders(t, p), nil
			},
			Marshaler: cqrs.JSONMarshaler{},
		})
		require.NoError(t, err)
		tries := counter()
		require.NoError(t, processor.AddHandlersGroup("shipping",
			cqrs.NewGroupEventHandler(func(ctx context.Context, e *orderPlaced) error {
				return s.write(ctx, "create-label", e.ID)
			}),
			cqrs.NewGroupEventHandler(func(ctx context.Context, e *orderPlaced) error {
				if err := s.write(ctx, "notify", e.ID); err != nil || p.handle == nil {
					return err
				}
				return p.handle(ctx, e.ID, tries(e.ID))
			}),
		))
		return i
	})
}

// crash is where an instance kills itself.
type crash string

const (
	inHandler    crash = "in the handler"
	afterCommit  crash = "after the commit, before publishing"
	afterPublish crash = "after publishing, before the ack"
)

// troubles lets handlers and publishers fail now and then. The third event kills the process.
func troubles(at crash) plan {
	calls := counter()
	return plan{
		handle: func(ctx context.Context, eventID string, try int) error {
			n := calls("handler")
			switch {
			case n == 3 && at == inHandler:
				return die(ctx)
			case n == 3 && at == afterCommit:
				return idempotency.AfterCommit(ctx, die)
			case try == 1 && n%3 == 1:
				return errPaper
			}
			return nil
		},
		send: func(_ string, _ int, publish func() error) error {
			n := calls("publisher")
			switch {
			case n%3 == 1:
				return errPaper
			case n%3 == 2:
				return errors.Join(publish(), errPaper)
			case at == afterPublish:
				return errors.Join(publish(), die(context.Background()))
			}
			return publish()
		},
	}
}

func die(context.Context) error {
	process, err := os.FindProcess(os.Getpid())
	if err == nil {
		err = process.Kill()
	}
	if err == nil {
		select {}
	}
	return err
}

// crashVariable is set in processes that run one instance until it crashes.
const crashVariable = "IDEMPOTENCY_TEST_CRASH"

type crashing struct {
	Application string
	Place       place
	At          crash
}

// crash runs an instance in another process until it has killed itself.
func (s *shop) crash(t *testing.T, application string, at crash) {
	t.Helper()
	spec, err := json.Marshal(crashing{application, s.place, at})
	require.NoError(t, err)
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	cmd := exec.CommandContext(ctx, os.Args[0], "-test.run=^TestBrokers$")
	cmd.Env = append(os.Environ(), proctest.HaltOnRace, crashVariable+"="+string(spec))
	var output bytes.Buffer
	cmd.Stdout, cmd.Stderr = &output, &output

	err = cmd.Run()

	require.NoError(t, ctx.Err(), "the instance did not crash %s; it has done %v\n%s", at, s.effects(t), &output)
	require.ErrorContains(t, err, "killed", "%s", &output)
}

func runUntilCrash(t *testing.T, spec string) {
	t.Helper()
	var c crashing
	require.NoError(t, json.Unmarshal([]byte(spec), &c))
	applications[c.Application].start(t, open(t, c.Place), troubles(c.At))
	select {}
}

// age makes claims so old that an instance publishes what others have left behind.
func (s *shop) age(t *testing.T) {
	t.Helper()
	_, err := s.direct.Exec(t.Context(), "update idempotency_claim set claimed_at = claimed_at - interval '1 hour'")
	require.NoError(t, err)
}
