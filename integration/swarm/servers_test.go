//go:build brokers

package swarm

import (
	"context"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"
	amqp091 "github.com/rabbitmq/amqp091-go"

	"github.com/watermill-idempotency/idempotency/amqpmessage"
	"github.com/watermill-idempotency/idempotency/internal/testkit/nettest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
	"github.com/watermill-idempotency/idempotency/kafkamessage"
)

// realBroker is Kafka or RabbitMQ, with the subscribers of this library.
type realBroker struct {
	*run
	records
	publish        func(topic string, msg *message.Message)
	newSubscriber  func(p *process, handler string, network *nettest.Network) message.Subscriber
	countConsumers func(handler string) int
	// networks has the *nettest.Network of each *process.
	networks sync.Map
}

func init() { connectToServer = (*run).newServer }

func (r *run) newServer() broker {
	b := &realBroker{run: r}
	if r.setup[server] == "kafka" {
		b.connectToKafka()
	} else {
		b.connectToRabbitMQ()
	}
	return b
}

func (b *realBroker) connectToKafka() {
	addresses, config := strings.Split(servers.Address(b.t, servers.Kafka), ","), kafka.DefaultSaramaSyncPublisherConfig()
	// A producer that repeats a record would add a copy that the rules know nothing of.
	config.Version, config.Producer.Idempotent, config.Producer.RequiredAcks, config.Net.MaxOpenRequests = sarama.V2_8_0_0, true, sarama.WaitForAll, 1
	config.Producer.Retry.Max, config.Metadata.Retry.Max = 300, 300
	admin, producer := must(sarama.NewClusterAdmin(addresses, config)), must(sarama.NewSyncProducer(addresses, config))
	b.t.Cleanup(func() { _, _ = producer.Close(), admin.Close() })
	for _, handler := range b.allHandlers {
		check(admin.CreateTopic(b.topic(handler), &sarama.TopicDetail{NumPartitions: 2, ReplicationFactor: 1}, false))
		b.t.Cleanup(func() { check(admin.DeleteTopic(b.topic(handler))) })
	}
	b.publish = func(topic string, msg *message.Message) {
		record := must(kafka.DefaultMarshaler{}.Marshal(topic, msg))
		record.Key = sarama.StringEncoder(keyOf(msg))
		check(producer.SendMessages([]*sarama.ProducerMessage{record}))
	}
	if b.has(asksMiddleware) {
		b.reserveGroups()
	}
	b.countConsumers = func(handler string) int {
		return len(must(admin.DescribeConsumerGroups([]string{b.group(handler)}))[0].Members)
	}
	b.newSubscriber = func(p *process, handler string, network *nettest.Network) message.Subscriber {
		configure := func(config *sarama.Config) {
			config.Consumer.Offsets.Initial, config.Net.Proxy.Enable, config.Net.Proxy.Dialer = sarama.OffsetOldest, true, network
			// A crashed instance keeps its partitions for this long.
			config.Consumer.Group.Session.Timeout, config.Consumer.Group.Heartbeat.Interval = 6*time.Second, 300*time.Millisecond
		}
		if b.group(handler) == handler {
			pub, sub, err := kafkamessage.NewPubSub(kafkamessage.Config{Brokers: addresses, Configure: configure})
			check(err)
			check(pub.Close())
			return sub
		}

		config := kafka.SubscriberConfig{Brokers: addresses, ConsumerGroup: b.group(handler), OverwriteSaramaConfig: kafka.DefaultSaramaSubscriberConfig()}
		configure(config.OverwriteSaramaConfig)
		return must(kafkamessage.Parallel(config, b.atOnce, p.logger))
	}
}

// group returns a handler's consumer group. NewPubSub names it after the subscriber ID.
func (b *realBroker) group(handler string) string {
	if b.has(asksMiddleware) && handler != leftOutHandler {
		return handler
	}
	return b.topic(handler)
}

// reserveGroups waits until no other seed uses NewPubSub, since all seeds have the same subscriber IDs.
func (b *realBroker) reserveGroups() {
	lock := must(os.Create(filepath.Join(os.TempDir(), "idempotency-swarm-groups.lock")))
	b.t.Cleanup(func() { check(lock.Close()) })
	check(syscall.Flock(int(lock.Fd()), syscall.LOCK_EX))
}

func (b *realBroker) connectToRabbitMQ() {
	config := amqp.NewDurableQueueConfig(servers.Address(b.t, servers.RabbitMQ))
	config.Queue.Arguments = amqp091.Table{"x-queue-type": "quorum", "x-single-active-consumer": true, "x-delivery-limit": int32(-1)}
	connection := must(amqp091.Dial(config.Connection.AmqpURI))
	b.t.Cleanup(func() { check(connection.Close()) })
	channel := must(connection.Channel())
	for _, handler := range b.allHandlers {
		must(channel.QueueDeclare(b.topic(handler), true, false, false, false, config.Queue.Arguments))
		b.t.Cleanup(func() { must(channel.QueueDelete(b.topic(handler), false, false, false)) })
	}
	b.publish = func(topic string, msg *message.Message) {
		check(channel.PublishWithContext(b.t.Context(), "", topic, false, false, must(config.Marshaler.Marshal(msg))))
	}
	b.countConsumers = func(handler string) int {
		return must(channel.QueueDeclarePassive(b.topic(handler), true, false, false, false, nil)).Consumers
	}
	b.newSubscriber = func(p *process, _ string, network *nettest.Network) message.Subscriber {
		config := config
		config.Connection.AmqpConfig = &amqp091.Config{Dial: network.Dial}
		return must(amqpmessage.ParallelByKey(config, b.atOnce, keyOf, p.logger))
	}
}

func (b *realBroker) send(handler string, msg *message.Message) {
	msg.Metadata["record"] = strconv.Itoa(b.append(handler, msg))
	b.publish(b.topic(handler), msg)
}

func (b *realBroker) subscriber(p *process, handler string) message.Subscriber {
	stored, _ := b.networks.LoadOrStore(p, &nettest.Network{})
	network := stored.(*nettest.Network)
	subscriber := b.newSubscriber(p, handler, network)
	context.AfterFunc(p.alive, func() {
		b.networks.Delete(p)
		network.Down()
		_ = subscriber.Close()
	})
	return must(message.MessageTransformSubscriberDecorator(func(msg *message.Message) {
		r := b.from(must(strconv.Atoi(msg.Metadata["record"])))[0]
		b.note(p.name, received, r.subject, string(msg.Payload))
		since := time.Now()
		go func() {
			if p.awaitAck(r, msg, since) {
				r.isAcked.Store(true)
			}
		}()
	})(subscriber))
}

// rebalance lets a further instance join and leave. RabbitMQ would keep its active consumer, so that loses its connection instead.
func (b *realBroker) rebalance() {
	b.use(rebalances)
	if b.setup[server] == "rabbitmq" {
		b.disconnect()
		return
	}
	guest := b.start()
	b.note(guest.name, "joins for a while", "", "")
	<-time.After(b.upTo(rebalances, 15*b.unit))
	guest.stop()
}

func (b *realBroker) loseAcks() {
	b.use(lostAcks)
	b.disconnect()
}

// showsPause reports whether the handler has left.
func (b *realBroker) showsPause(handler string) bool { return b.countConsumers(handler) == 0 }

func (b *realBroker) disconnect() {
	b.networks.Range(func(key, network any) bool {
		if p := key.(*process); p.isExposed.Load() {
			since := time.Now()
			network.(*nettest.Network).Cut()
			b.addSpan(entry{actor: p.name, kind: disconnected, subject: p.name}, since, 0)
		}
		return true
	})
}
