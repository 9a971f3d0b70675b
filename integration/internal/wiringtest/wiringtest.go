// Package wiringtest checks which ways of wiring handlers to a broker keep a router from starting.
package wiringtest

import (
	"context"
	"crypto/rand"
	"sync"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
	"github.com/watermill-idempotency/idempotency/parking"
)

// Subscriber returns a new subscriber for a topic, in a consumer group or with a queue of the given name.
type Subscriber func(t *testing.T, topic, group string) message.Subscriber

// Service is a router with a middleware of its own.
type Service struct {
	Router *message.Router
	Idem   *idempotency.Middleware
	Log    *logtest.Log

	// Stop closes the router and waits for it. Start sets it.
	Stop func()
}

// New returns a service that has no handlers and hasn't called Install.
func New(t *testing.T, store idempotency.Store, opts ...idempotency.Option) *Service {
	t.Helper()
	log := &logtest.Log{}
	if len(opts) == 0 {
		opts = append(opts, idempotency.WithSubscriberPrefix("shop."))
	}
	idem, err := idempotency.New(store, append(opts, idempotency.WithLogger(log.Logger()))...)
	require.NoError(t, err)
	return &Service{Router: message.NewDefaultRouter(nil), Idem: idem, Log: log}
}

// Add adds a handler that does nothing.
func (s *Service) Add(handler, topic string, sub message.Subscriber) *Service {
	s.Router.AddConsumerHandler(handler, topic, sub, func(*message.Message) error { return nil })
	return s
}

// Start calls Install with the names, and returns nil once the router is running, or else the error of Run.
func (s *Service) Start(t *testing.T, names ...string) error {
	t.Helper()
	s.Idem.Install(s.Router, names...)

	ended := make(chan error, 1)
	go func() { ended <- s.Router.Run(context.WithoutCancel(t.Context())) }()
	select {
	case err := <-ended:
		return err
	case <-s.Router.Running():
	}

	s.Stop = sync.OnceFunc(func() {
		require.NoError(t, s.Router.Close())
		require.NoError(t, await.Receive(t, ended))
	})
	t.Cleanup(s.Stop)
	return nil
}

// RequireRefusal fails the test unless err is a setup error that has all the phrases.
func RequireRefusal(t *testing.T, err error, phrases ...string) {
	t.Helper()
	require.ErrorIs(t, err, idempotency.ErrSetup)
	for _, phrase := range phrases {
		require.ErrorContains(t, err, phrase)
	}
}

// NewTopic returns a name that every broker accepts.
func NewTopic() string {
	return "wiring" + rand.Text()[:12]
}

// UserWrapper stands for a user's own subscriber, which may change topics or filter messages.
type UserWrapper struct{ message.Subscriber }

// scene is a new topic and store.
type scene struct {
	*testing.T

	topic      string
	store      idempotency.Store
	subscriber Subscriber
}

func (s scene) in(group string) message.Subscriber {
	return s.subscriber(s.T, s.topic, s.topic+group)
}

// service returns a service with one handler.
func (s scene) service(handler string, sub message.Subscriber, opts ...idempotency.Option) *Service {
	return New(s.T, s.store, opts...).Add(handler, s.topic, sub)
}

// RunShared tests handlers that get in each other's way. setting is the name of the field that chooses a group or queue.
func RunShared(t *testing.T, setting string, subscriber Subscriber) {
	t.Helper()
	for name, test := range map[string]func(s scene){
		"TwoIDsInOneGroup": func(s scene) {
			err := s.service("ship", s.in("a")).Add("bill", s.topic, parking.Wrap(s.in("a"))).Start(s.T)
			RequireRefusal(s.T, err, `"ship"`, `"bill"`, s.topic+"a", "its own "+setting)
		},
		"TwoIDsInOneGroupWithTwoStores": func(s scene) {
			require.NoError(s, s.service("ship", s.in("a")).Start(s.T))
			s.store = idempotencytest.NewMemStore()
			RequireRefusal(s.T, s.service("bill", s.in("a")).Start(s.T), "only some of the events")
		},
		"OneIDInTwoGroups": func(s scene) {
			require.NoError(s, s.service("ship", s.in("a")).Start(s.T))
			err := s.service("ship", parking.Wrap(s.in("b"))).Start(s.T)
			RequireRefusal(s.T, err, `"shop.ship"`, s.topic+"a", s.topic+"b", "rename", "the same "+setting)
		},
		"AllowedTogether": func(s scene) {
			otherTopic, otherStore := NewTopic(), idempotencytest.NewMemStore()
			for _, service := range []*Service{
				s.service("ship", s.in("a")).Add("bill", s.topic, s.in("b")),
				s.service("ship", s.in("a")), // a second instance
				New(s.T, otherStore).Add("ship", s.topic, s.in("c")),
				New(s.T, s.store).Add("ship", otherTopic, subscriber(s.T, otherTopic, s.topic+"d")),
				s.service("ship", parking.Wrap(UserWrapper{s.in("e")})),
				s.service("ship", UserWrapper{parking.Wrap(s.in("f"))}),
			} {
				require.NoError(s, service.Start(s.T))
				require.Empty(s, service.Log.With("level=ERROR"))
			}
		},
		"ClaimsSharedOnPurpose": func(s scene) {
			service := s.service("ship", s.in("a"), idempotency.WithSubscriberID("ship")).
				Add("same-group", s.topic, s.in("a")).Add("other-group", s.topic, s.in("b"))
			require.NoError(s, service.Start(s.T, "ship", "same-group", "other-group"))
		},
		"BuiltAgain": func(s scene) {
			for _, next := range [][2]string{{"ship", "a"}, {"bill", "a"}, {"bill", "b"}} {
				service := s.service(next[0], s.in(next[1]))
				require.NoError(s, service.Start(s.T))
				require.NoError(s, service.Router.Close())
			}
		},
		"DoubtsAreLogged": func(s scene) {
			unprotected := s.service("ship", s.in("a")).Add("bill", s.topic, parking.Wrap(s.in("a")))
			require.NoError(s, unprotected.Start(s.T, "ship"))
			require.Len(s, unprotected.Log.With("level=ERROR", "two handlers compete", "bill"), 1)

			wrapped := s.service("pack", s.in("b")).Add("count", s.topic, UserWrapper{s.in("b")})
			require.NoError(s, wrapped.Start(s.T))
			require.Len(s, wrapped.Log.With("level=ERROR", "two handlers compete", "count"), 1)
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			test(scene{T: t, topic: NewTopic(), store: idempotencytest.NewMemStore(), subscriber: subscriber})
		})
	}
}

// RunOwnQueue tests a subscriber that gives each instance a copy of every event. Its error has to include cause.
func RunOwnQueue(t *testing.T, cause string, subscriber Subscriber) {
	t.Helper()
	s := scene{T: t, topic: NewTopic(), store: idempotencytest.NewMemStore(), subscriber: subscriber}
	filtered := func(group string, isProtected func(name string) bool) *Service {
		return s.service("clear-cache", s.in(group), idempotency.WithSubscriberPrefix("shop."), idempotency.WithHandlers(isProtected))
	}

	RequireRefusal(t, s.service("clear-cache", s.in("a")).Start(t), cause, "WithHandlers", `Install(router, "clear-cache")`)
	RequireRefusal(t, s.service("clear-cache", parking.Wrap(UserWrapper{s.in("a")})).Start(t), cause)
	RequireRefusal(t, filtered("a", func(name string) bool { return name != "ship" }).Start(t), cause)

	require.NoError(t, s.service("clear-cache", s.in("a")).Start(t, "clear-cache"))
	require.NoError(t, filtered("b", func(name string) bool { return name == "clear-cache" }).Start(t))
	require.NoError(t, filtered("c", func(name string) bool { return name != "clear-cache" }).Start(t))
}
