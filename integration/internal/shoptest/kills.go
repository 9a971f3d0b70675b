package shoptest

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"os"
	"os/exec"
	"slices"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/components/cqrs"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/proctest"
)

// application is the shape of a real service in small.
type application struct {
	handlers []string
	start    func(t *testing.T, s *Shop, p Plan) *Instance
	crashes  []crash
	event    func(id string) *message.Message
}

var applications = map[string]application{
	"Publisher": {
		handlers: []string{"create-label", "note-label"}, event: NewOrder, crashes: []crash{inHandler, afterCommit, afterPublish},
		start: func(t *testing.T, s *Shop, p Plan) *Instance { t.Helper(); return s.Start(t, p) },
	},
	"CQRSGroups": {
		handlers: []string{"create-label", "notify"}, event: newOrderPlaced, crashes: []crash{inHandler, afterCommit},
		start: startCQRS,
	},
}

// prepareKills spreads the ways to write to a database over the brokers.
func prepareKills(p *Place) {
	if p.Adapter.MissesKills {
		p.AckDeadline = 3 * time.Second
	}
	p.Repository = cmp.Or(p.Adapter.Repository, p.Repository)
}

// KillCQRSGroups kills a service whose handlers form a CQRS group.
func KillCQRSGroups(t *testing.T, s *Shop) { t.Helper(); testApplication(t, s, "CQRSGroups") }

func testKills(t *testing.T, s *Shop) { t.Helper(); testApplication(t, s, "Publisher") }

// testApplication counts one effect for each event, although events come twice, handlers and publishers fail, and instances
// are killed.
func testApplication(t *testing.T, s *Shop, name string) {
	t.Helper()
	a, events := applications[name], EventIDs(12)
	var messages []*message.Message
	for _, id := range events {
		event := a.event(id)
		messages = append(messages, event, event.Copy())
	}

	s.Publish(t, s.Orders, messages...)
	for _, at := range a.crashes {
		s.crash(t, name, at)
	}
	s.Age(t)

	s.RequireOnce(t, a.start(t, s, Plan{}), a.handlers, events)
	require.Empty(t, s.DeadLetters(t))
}

type orderPlaced struct{ ID string }

func newOrderPlaced(id string) *message.Message {
	msg, _ := cqrs.JSONMarshaler{}.Marshal(orderPlaced{id})
	return msg
}

// startCQRS starts an instance in which two handlers of a group get each event.
func startCQRS(t *testing.T, s *Shop, p Plan) *Instance {
	t.Helper()
	return Launch(t, func() *Instance {
		i := s.NewInstance(t, s.Store, p.Options...)
		processor, err := cqrs.NewEventGroupProcessorWithConfig(i.Router, cqrs.EventGroupProcessorConfig{
			GenerateSubscribeTopic: func(cqrs.EventGroupProcessorGenerateSubscribeTopicParams) (string, error) { return s.Orders, nil },
			SubscriberConstructor: func(cqrs.EventGroupProcessorSubscriberConstructorParams) (message.Subscriber, error) {
				return s.orders(t, p), nil
			},
			Marshaler: cqrs.JSONMarshaler{},
		})
		require.NoError(t, err)
		tries := Counter()
		require.NoError(t, processor.AddHandlersGroup("shipping",
			cqrs.NewGroupEventHandler(func(ctx context.Context, e *orderPlaced) error {
				return s.Write(ctx, "create-label", e.ID)
			}),
			cqrs.NewGroupEventHandler(func(ctx context.Context, e *orderPlaced) error {
				if err := s.Write(ctx, "notify", e.ID); err != nil || p.Handle == nil {
					return err
				}
				return p.Handle(ctx, e.ID, tries(e.ID))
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
func troubles(at crash) Plan {
	calls := Counter()
	return Plan{
		Handle: func(ctx context.Context, eventID string, try int) error {
			n := calls("handler")
			switch {
			case n == 3 && at == inHandler:
				return die(ctx)
			case n >= 3 && at == afterCommit: // the third attempt may fail to commit
				return idempotency.AfterCommit(ctx, die)
			case try == 1 && n%3 == 1:
				return ErrPaper
			}
			return nil
		},
		Send: func(_ string, _ int, publish func() error) error {
			n := calls("publisher")
			switch {
			case n%3 == 1:
				return ErrPaper
			case n%3 == 2:
				return errors.Join(publish(), ErrPaper)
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
	Place       Place
	At          crash
}

// crash runs an instance in another process until it has killed itself.
func (s *Shop) crash(t *testing.T, application string, at crash) {
	t.Helper()
	spec, err := json.Marshal(crashing{application, s.Place, at})
	require.NoError(t, err)
	ctx, cancel := context.WithTimeout(t.Context(), await.Patience)
	defer cancel()
	cmd := exec.CommandContext(ctx, os.Args[0], "-test.run=^TestBrokers$")
	cmd.Env = append(os.Environ(), proctest.HaltOnRace, crashVariable+"="+string(spec))
	var output bytes.Buffer
	cmd.Stdout, cmd.Stderr = &output, &output

	err = cmd.Run()

	require.NoError(t, ctx.Err(), "the instance did not crash %s; it has done %v\n%s", at, s.Effects(t), &output)
	require.ErrorContains(t, err, "killed", "%s", &output)
}

func runUntilCrash(t *testing.T, spec string, adapters []Adapter) {
	t.Helper()
	var c crashing
	require.NoError(t, json.Unmarshal([]byte(spec), &c))
	c.Place.Adapter = adapters[slices.IndexFunc(adapters, func(a Adapter) bool { return a.Name == c.Place.Adapter.Name })]
	c.Place.WillCrash = true
	applications[c.Application].start(t, open(t, c.Place), troubles(c.At))
	select {}
}
