package amqpmessage_test

import (
	"context"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http/httptest"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
	amqp091 "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/amqpmessage"
	"github.com/watermill-idempotency/idempotency/amqpmessage/internal/rabbitmqtest"
	"github.com/watermill-idempotency/idempotency/internal/contract"
	"github.com/watermill-idempotency/idempotency/internal/fault"
)

// service uses NewPubSub the way the middleware does. Its topic and subscriber ID are unique.
type service struct {
	*testing.T
	topic, id string
	conn      *amqp091.Connection
	config    amqpmessage.Config
	pub       message.Publisher
	sub       message.Subscriber
	router    *message.Router
	limit     *contract.Limit
}

func newService(t *testing.T) *service {
	t.Helper()
	url := rabbitmqtest.URL(t)
	conn, err := amqp091.DialConfig(url, amqp091.Config{Dial: amqp091.DefaultDial(patience)})
	require.NoError(t, err)
	t.Cleanup(func() { _ = conn.Close() })

	s := &service{T: t, topic: "orders-" + rand.Text(), id: "label-" + rand.Text(), conn: conn, config: amqpmessage.Config{URL: url}}
	s.deleteLater(s.topic, s.id)
	s.limit = &contract.Limit{Slots: make(chan struct{}, 2)}

	var run func()
	s.router, run = newRouter(t)
	run()
	return s
}

// deleteLater deletes everything that a handler may have, in either layout.
func (s *service) deleteLater(topic, id string) {
	s.Cleanup(func() {
		channel := s.channel()
		for _, name := range []string{topic, topic + ".dead", topic + "_" + id, id + ".dead", id + ".dead_" + id} {
			_, err := channel.QueueDelete(name, false, false, false)
			require.NoError(s, errors.Join(err, channel.ExchangeDelete(name, false, false)))
		}
	})
}

func (s *service) channel() *amqp091.Channel {
	channel, err := s.conn.Channel()
	require.NoError(s, err)
	return channel
}

func (s *service) declare(queue string, arguments amqp091.Table) error {
	_, err := s.channel().QueueDeclare(queue, true, false, false, false, arguments)
	return err
}

func (s *service) state(queue string) (amqp091.Queue, error) {
	channel := s.channel()
	defer func() { _ = channel.Close() }()
	return channel.QueueDeclarePassive(queue, true, false, false, false, nil)
}

func (s *service) connect() {
	var err error
	s.pub, s.sub, err = amqpmessage.NewPubSub(s.config)
	require.NoError(s, err)
	pub := s.pub
	s.Cleanup(func() { require.NoError(s, pub.Close()) })
}

// handler describes a new handler on the service's router.
func (s *service) handler(id string) contract.Protected {
	return contract.Protected{
		SubscriberID: id, Router: s.router, Logger: watermill.NopLogger{},
		Admit: func(contract.Feed) error { return nil },
		Limit: func(message.Subscriber, int) *contract.Limit { return s.limit },
	}
}

// oldHandler describes a handler that has run before.
func (s *service) oldHandler(id string) contract.Protected {
	h := s.handler(id)
	h.Admit = func(feed contract.Feed) error {
		if exists, err := feed.Exists(feed.NameFor(id)); exists || err != nil || slices.Contains(feed.StartAfresh, id) {
			return err
		}
		return fmt.Errorf("%w: %s", fault.ErrSetup, feed.HowToKeep)
	}
	return h
}

// newRouter returns a router without handlers, and the function that runs it.
func newRouter(t *testing.T) (router *message.Router, run func()) {
	t.Helper()
	router = message.NewDefaultRouter(watermill.NopLogger{})
	return router, func() {
		go func() { _ = router.Run(context.Background()) }()
		receive(t, router.Running())
		t.Cleanup(func() { require.NoError(t, router.Close()) })
	}
}

func (s *service) contextOf(h contract.Protected) context.Context {
	ctx := context.WithValue(s.Context(), contract.ProtectedKey{}, h)
	return context.WithValue(ctx, contract.OrderFuncKey{}, keyOf)
}

// subscribe returns a subscription's messages, and a function that ends it and waits for that.
func (s *service) subscribe(ctx context.Context, topic string) (messages <-chan *message.Message, stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	messages, err := s.sub.Subscribe(ctx, topic)
	stop = func() {
		cancel()
		for range messages { // The channel closes when the subscription has ended.
		}
	}
	require.NoError(s, err)
	s.Cleanup(stop)
	return messages, stop
}

func (s *service) start(h contract.Protected) (messages <-chan *message.Message, stop func()) {
	return s.subscribe(s.contextOf(h), s.topic)
}

func (s *service) refusal(h contract.Protected, topic string) error {
	_, err := s.sub.Subscribe(s.contextOf(h), topic)
	return err
}

// publish sends messages whose ordering key is the first letter of their UUID.
func (s *service) publish(uuids ...string) {
	for _, uuid := range uuids {
		msg := message.NewMessage(uuid, nil)
		msg.Metadata.Set("key", uuid[:1])
		require.NoError(s, s.pub.Publish(s.topic, msg))
	}
}

func (s *service) ack(messages <-chan *message.Message) (uuid string) {
	msg := receive(s.T, messages)
	msg.Ack()
	return msg.UUID
}

func TestNewPubSubRefusesBadConfigs(t *testing.T) {
	t.Parallel()
	// Nothing listens on this port, since the listener is closed again.
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	host := listener.Addr().String()
	require.NoError(t, listener.Close())
	url := "amqp://user:secret@" + host

	for _, test := range []struct {
		config amqpmessage.Config
		want   string
	}{
		{amqpmessage.Config{}, "Config.URL is empty"},
		{amqpmessage.Config{URL: "user:secret@" + host}, "Config.URL is invalid"},
		{amqpmessage.Config{URL: "amqp://user:secret%@" + host}, "Config.URL is invalid"},
		{amqpmessage.Config{URL: "amqp://user:secret/@" + host}, "Config.URL is invalid"},
		{amqpmessage.Config{URL: "amqp://" + host + "/secret@" + host}, "Config.URL is invalid"},
		{amqpmessage.Config{URL: url, TLS: &tls.Config{}}, "amqps://"},
		{amqpmessage.Config{URL: url, Concurrency: -1}, "must not be negative"},
		{amqpmessage.Config{URL: url, AllowUnrouted: []string{"label.dead"}}, "dead-letter topic"},
		{amqpmessage.Config{URL: url}, "connect to RabbitMQ"},
	} {
		_, _, err := amqpmessage.NewPubSub(test.config)

		require.ErrorContains(t, err, test.want)
		require.NotContains(t, err.Error(), "secret")
	}
}

// Users' queues have these arguments for good, so a change needs a way to open the old ones.
func TestNewPubSubDeclaresSafeQueuesBeforeItConsumes(t *testing.T) {
	t.Parallel()
	s := newService(t)
	s.connect()
	var run func()
	s.router, run = newRouter(t)

	messages, _ := s.start(s.handler(s.id))
	s.publish("a1")

	require.NoError(t, s.declare(s.id+".dead_"+s.id, amqp091.Table{"x-queue-type": "quorum", "x-delivery-limit": 1_000_000_000}))
	require.NoError(t, s.declare(s.topic+"_"+s.id, amqp091.Table{
		"x-queue-type": "quorum", "x-single-active-consumer": true, "x-consumer-timeout": 1_814_400_000,
		"x-dead-letter-exchange": s.id + ".dead", "x-dead-letter-strategy": "at-least-once", "x-overflow": "reject-publish",
	}))
	state, err := s.state(s.topic + "_" + s.id)
	require.NoError(t, err)
	require.Zero(t, state.Consumers)

	run()
	require.Equal(t, "a1", s.ack(messages))
}

func TestNewPubSubKeepsExistingQueues(t *testing.T) {
	t.Parallel()
	for _, layout := range []string{"fanout", "direct"} {
		t.Run(layout, func(t *testing.T) {
			t.Parallel()
			s := newService(t)
			queue, arguments := s.topic+"_"+s.id, amqp091.Table{
				"x-queue-type": "quorum", "x-single-active-consumer": true, "x-dead-letter-exchange": s.id + ".dead",
			}
			if layout == "direct" {
				queue, arguments["x-dead-letter-exchange"], arguments["x-dead-letter-routing-key"] = s.topic, "", s.topic+".dead"
			}
			require.NoError(t, s.declare(queue, arguments))
			require.NoError(t, newPublisher(t, amqp.NewDurableQueueConfig(s.config.URL)).Publish(queue, message.NewMessage("waiting", nil)))
			h := s.oldHandler("shipping." + s.id)
			s.config.Queues = map[string]string{h.SubscriberID: queue}
			s.connect()

			messages, _ := s.start(h)

			require.Equal(t, "waiting", s.ack(messages))
			s.publish("a1")
			require.Equal(t, "a1", s.ack(messages))
			require.NoError(t, s.declare(queue, arguments), "the previous version still starts")
		})
	}
}

func TestNewPubSubRefusesANewQueueIfEventsAreInAnother(t *testing.T) {
	t.Parallel()
	s := newService(t)
	s.connect()
	old := s.oldHandler(s.id)

	require.ErrorContains(t, s.refusal(old, s.topic), "name it in Config.Queues")
	require.NoError(t, s.declare(s.topic, nil))
	require.ErrorContains(t, s.refusal(s.handler(s.id), s.topic), "publish straight to queue")
	_, err := s.state(s.topic + "_" + s.id)
	require.Error(t, err, "the next start would find the queue, and pass")

	s.config.StartAfresh = []string{s.id}
	s.connect()
	s.start(old)
}

func TestNewPubSubRefusesUnsafeTopologies(t *testing.T) {
	t.Parallel()
	s := newService(t)
	s.config.Queues = map[string]string{"odd": "other"}
	s.connect()

	_, err := s.sub.Subscribe(t.Context(), s.topic)
	require.ErrorContains(t, err, "only protected handlers")
	_, err = s.sub.Subscribe(t.Context(), s.id+".dead")
	require.ErrorContains(t, err, "no handler has this dead-letter topic")
	require.ErrorContains(t, s.refusal(s.handler(s.id), ""), "must not be empty")
	require.ErrorContains(t, s.refusal(s.handler("odd"), s.topic), "must be named")
	require.ErrorContains(t, s.refusal(s.handler(s.id), strings.Repeat("t", 250)), "allows only 255")
	require.ErrorContains(t, s.refusal(s.handler(strings.Repeat("i", 125)), s.topic), "allows only 255")
	require.ErrorContains(t, s.pub.Publish(strings.Repeat("t", 256), message.NewMessage("1", nil)), "allows only 255")

	require.NoError(t, s.channel().ExchangeDeclare(s.topic, "topic", true, false, false, false, nil))
	require.ErrorContains(t, s.refusal(s.handler(s.id), s.topic), "isn't a plain durable fanout exchange")
	require.NoError(t, s.channel().ExchangeDelete(s.topic, false, false))

	require.NoError(t, s.declare(s.topic+"_"+s.id, nil))
	require.ErrorContains(t, s.refusal(s.handler(s.id), s.topic), "already exists with other settings")
}

func TestHandlersWhoseQueueNamesCollideAreRefused(t *testing.T) {
	t.Parallel()
	s := newService(t)
	s.deleteLater(s.topic, "x_"+s.id)
	s.deleteLater(s.topic+"_x", s.id)
	s.connect()
	s.start(s.handler("x_" + s.id))

	require.ErrorContains(t, s.refusal(s.handler(s.id), s.topic+"_x"), "would share queue")

	s.connect() // This is another process.
	require.ErrorContains(t, s.refusal(s.handler(s.id), s.topic+"_x"), "another handler's queue")
}

func TestNewPubSubKeepsAndReplaysDeadLetters(t *testing.T) {
	t.Parallel()
	s := newService(t)
	s.config.Marshaler = amqp.DefaultMarshaler{}
	s.connect()
	messages, _ := s.start(s.handler(s.id))

	unreadable := amqp091.Publishing{MessageId: "unreadable", Headers: amqp091.Table{"number": 1}}
	require.NoError(t, s.channel().PublishWithContext(t.Context(), s.topic, "", true, false, unreadable))
	await(t, func() bool {
		state, err := s.state(s.id + ".dead_" + s.id)
		return err == nil && state.Messages == 1
	})
	s.publish("a1")
	require.Equal(t, "a1", s.ack(messages))

	_, err := s.sub.Subscribe(t.Context(), s.id+".dead")
	require.ErrorContains(t, err, "call NewPubSub again")
	s.config.Marshaler = nil
	s.connect()
	require.NoError(t, s.pub.Publish(s.id+".dead", message.NewMessage("poisoned", nil)))
	deadLetters, _ := s.subscribe(t.Context(), s.id+".dead")

	require.Equal(t, "unreadable", s.ack(deadLetters))
	require.Equal(t, "poisoned", s.ack(deadLetters))
	require.ErrorContains(t, s.refusal(s.handler(s.id), s.topic), "call NewPubSub again")
}

func TestNewPubSubPublishesOnlyWhatIsStoredOrAllowedToGo(t *testing.T) {
	t.Parallel()
	s := newService(t)
	s.config.Marshaler = amqp.DefaultMarshaler{NotPersistentDeliveryMode: true}
	s.config.AllowUnrouted = []string{s.topic}
	s.connect()

	require.ErrorContains(t, s.pub.Publish(s.id+".dead", message.NewMessage("1", nil)), "no queue is bound")
	s.publish("dropped")

	require.NoError(t, s.declare(s.topic, nil))
	require.NoError(t, s.channel().QueueBind(s.topic, "", s.topic, false, nil))
	s.publish("stored")
	delivery, _, err := s.channel().Get(s.topic, true)
	require.NoError(t, err)
	require.Equal(t, amqp091.Persistent, delivery.DeliveryMode)
}

func TestHandlersShareTheLimitAndKeepTheOrder(t *testing.T) {
	t.Parallel()
	s := newService(t)
	s.connect()
	messages, _ := s.start(s.handler(s.id))

	s.publish("a1", "a2", "b1")

	running := []*message.Message{receive(t, messages), receive(t, messages)}
	require.ElementsMatch(t, []string{"a1", "b1"}, []string{running[0].UUID, running[1].UUID})
	require.Len(t, s.limit.Slots, 2)
	running[0].Ack()
	running[1].Ack()
	require.Equal(t, "a2", s.ack(messages))
}

func TestNewPubSubConnectsOverTLSOnlyWhileItHasSubscriptions(t *testing.T) {
	t.Parallel()
	s := newService(t)
	s.deleteLater(s.topic, s.id+"2")
	uri, err := amqp091.ParseURI(s.config.URL)
	require.NoError(t, err)
	proxy := newTLSProxy(t, net.JoinHostPort(uri.Host, strconv.Itoa(uri.Port)))
	s.config.URL = fmt.Sprintf("amqps://wrong:wrong@%s/%s", proxy.Addr(), strings.TrimPrefix(uri.Vhost, "/"))
	s.config.SASL = []amqp091.Authentication{uri.PlainAuth()}
	_, _, err = amqpmessage.NewPubSub(s.config)
	require.ErrorContains(t, err, "certificate")
	s.config.TLS = proxy.client
	s.connect()
	proxy.awaitConnections(0)

	_, stopFirst := s.start(s.handler(s.id))
	second, stopSecond := s.start(s.handler(s.id + "2"))
	proxy.awaitConnections(1)
	stopFirst()
	s.publish("a1")
	require.Equal(t, "a1", s.ack(second))
	require.NoError(t, s.pub.Close())
	stopSecond()
	proxy.awaitConnections(0)

	resumed, _ := s.start(s.handler(s.id))
	require.Equal(t, "a1", s.ack(resumed))
	require.NoError(t, s.sub.Close())
	proxy.awaitConnections(0)
}

// tlsProxy accepts TLS connections on the loopback interface, and forwards them without TLS.
type tlsProxy struct {
	net.Listener
	t           *testing.T
	client      *tls.Config
	connections atomic.Int64
}

func newTLSProxy(t *testing.T, target string) *tlsProxy {
	t.Helper()
	// Package httptest has a certificate for 127.0.0.1.
	source := httptest.NewTLSServer(nil)
	source.Close()
	listener, err := tls.Listen("tcp", "127.0.0.1:0", &tls.Config{Certificates: source.TLS.Certificates})
	require.NoError(t, err)
	t.Cleanup(func() { _ = listener.Close() })

	p := &tlsProxy{Listener: listener, t: t, client: &tls.Config{RootCAs: x509.NewCertPool()}}
	p.client.RootCAs.AddCert(source.Certificate())
	go func() {
		for {
			client, err := listener.Accept()
			if err != nil {
				return
			}
			go p.forward(client, target)
		}
	}()
	return p
}

func (p *tlsProxy) forward(client net.Conn, target string) {
	p.connections.Add(1)
	defer p.connections.Add(-1)
	defer func() { _ = client.Close() }()

	server, err := net.Dial("tcp", target)
	if err != nil {
		return
	}
	defer func() { _ = server.Close() }()

	go func() { _, _ = io.Copy(client, server) }()
	_, _ = io.Copy(server, client)
}

func (p *tlsProxy) awaitConnections(n int64) {
	await(p.t, func() bool { return p.connections.Load() == n }, "want %d connections", n)
}
