package pauses_test

import (
	"context"
	"errors"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill-nats/v2/pkg/nats"
	"github.com/ThreeDotsLabs/watermill-redisstream/pkg/redisstream"
	wsql "github.com/ThreeDotsLabs/watermill-sql/v4/pkg/sql"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/jackc/pgx/v5/pgxpool"
	client "github.com/nats-io/nats.go"
	amqp091 "github.com/rabbitmq/amqp091-go"
	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/amqpmessage"
	"github.com/watermill-idempotency/idempotency/integration/internal/brokers"
	"github.com/watermill-idempotency/idempotency/integration/internal/killtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/nettest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
	"github.com/watermill-idempotency/idempotency/kafkamessage"
)

// A kind of broker is the variable that holds its address.
const (
	onKafka     = string(servers.Kafka)
	onRabbitMQ  = string(servers.RabbitMQ)
	onNATS      = string(servers.NATS)
	onRedis     = string(servers.Redis)
	onSQL       = string(servers.PostgreSQL)
	onGoChannel = ""
)

const (
	partitions = 4
	atOnce     = 4
	// shortWait replaces the time after which a broker redelivers the events of a killed instance.
	shortWait = 5 * time.Second
)

// A broker has the settings of its guide in docs/guides, unless a field changes them.
type broker struct {
	Kind string
	// IsParallel chooses the library's subscriber in place of Watermill's.
	IsParallel bool
	// Setting is one that the guide does not advise.
	Setting string
	// IsImpatient uses shortWait.
	IsImpatient bool

	// Name begins the names of topics, and Database has the tables.
	Name, Database string
}

// network has the subscribers' connections to Kafka and RabbitMQ.
var network nettest.Network

// channels keeps the order only because its publisher waits for each ack.
var channels = gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, nil)

func (b broker) address() string { return os.Getenv(b.Kind) }

func (b broker) topic(name string) string { return b.Name + "_" + name }

// wait returns 0 for the broker's default.
func (b broker) wait() time.Duration {
	if b.IsImpatient {
		return shortWait
	}
	return 0
}

// create makes topics, and deletes them with the test.
func (b broker) create(t *testing.T, topics ...string) {
	t.Helper()
	ctx := context.WithoutCancel(t.Context())
	for _, topic := range topics {
		switch b.Kind {
		case onKafka:
			admin := b.kafkaAdmin(t)
			require.NoError(t, admin.CreateTopic(topic, &sarama.TopicDetail{NumPartitions: partitions, ReplicationFactor: 1}, false))
			t.Cleanup(func() { require.NoError(t, admin.DeleteTopic(topic)) })
			require.NoError(t, brokers.AwaitLeaders(topic))
		case onRabbitMQ:
			// The subscriber declares the queue itself.
			channel := b.amqpChannel(t)
			killtest.Must(channel.QueueDeclare(topic+".dead", true, false, false, false, amqp091.Table{"x-queue-type": "quorum"}))
			t.Cleanup(func() {
				killtest.Must(channel.QueueDelete(topic, false, false, false))
				require.Zero(t, killtest.Must(channel.QueueDelete(topic+".dead", false, false, false)), "dead letters of RabbitMQ")
			})
		case onNATS:
			conn := killtest.Must(client.Connect(b.address()))
			t.Cleanup(conn.Close)
			js := killtest.Must(conn.JetStream())
			killtest.Must(js.AddStream(&client.StreamConfig{Name: topic}))
			t.Cleanup(func() { require.NoError(t, js.DeleteStream(topic)) })
			killtest.Must(js.AddConsumer(topic, &client.ConsumerConfig{
				Durable: topic, FilterSubject: topic, DeliverGroup: topic, DeliverSubject: "deliver." + topic,
				AckPolicy: client.AckExplicitPolicy, MaxAckPending: 1, AckWait: b.wait(),
			}))
		case onRedis:
			conn := b.redisClient()
			t.Cleanup(func() { require.NoError(t, errors.Join(conn.Del(ctx, topic).Err(), conn.Close())) })
		case onSQL:
			pool := b.pool()
			require.NoError(t, b.sqlSubscriber(pool, topic, nil).SubscribeInitialize(topic))
			pool.Close()
		}
	}
}

func (b broker) publisher() message.Publisher {
	switch b.Kind {
	case onKafka:
		return killtest.Must(brokers.Keyed["kafka"].Publisher())
	case onRabbitMQ:
		return killtest.Must(amqpmessage.NewPublisher(b.amqpConfig("")))
	case onNATS:
		return killtest.Must(nats.NewPublisher(nats.PublisherConfig{URL: b.address()}, nil))
	case onRedis:
		return killtest.Must(redisstream.NewPublisher(redisstream.PublisherConfig{Client: b.redisClient()}, nil))
	case onSQL:
		return killtest.Must(wsql.NewPublisher(wsql.BeginnerFromPgx(b.pool()), wsql.PublisherConfig{SchemaAdapter: wsql.DefaultPostgreSQLSchema{}}, nil))
	}
	return channels
}

// subscriber has a group with the name of its topic.
func (b broker) subscriber(topic string, logger watermill.LoggerAdapter) message.Subscriber {
	switch b.Kind {
	case onKafka:
		if b.IsParallel {
			return killtest.Must(kafkamessage.Parallel(b.kafkaConfig(topic), atOnce, logger))
		}
		return killtest.Must(kafka.NewSubscriber(b.kafkaConfig(topic), logger))
	case onRabbitMQ:
		if b.IsParallel {
			return killtest.Must(amqpmessage.ParallelByKey(b.amqpConfig(topic), atOnce, keyOf, logger))
		}
		return killtest.Must(amqp.NewSubscriber(b.amqpConfig(topic), logger))
	case onNATS:
		return killtest.Must(nats.NewSubscriber(nats.SubscriberConfig{
			URL: b.address(), QueueGroupPrefix: topic, SubscribersCount: 1, AckWaitTimeout: b.wait(),
			JetStream: nats.JetStreamConfig{DurablePrefix: topic, SubscribeOptions: []client.SubOpt{client.ManualAck()}},
		}, logger))
	case onRedis:
		return killtest.Must(redisstream.NewSubscriber(redisstream.SubscriberConfig{
			Client: b.redisClient(), ConsumerGroup: topic, DisableIndefiniteInitialBlock: true, MaxIdleTime: b.wait(),
		}, logger))
	case onSQL:
		return b.sqlSubscriber(b.pool(), topic, logger)
	}
	return channels
}

func (b broker) kafkaConfig(group string) kafka.SubscriberConfig {
	config := kafka.DefaultSaramaSubscriberConfig()
	config.Version = sarama.V2_1_0_0
	config.Consumer.Offsets.Initial = sarama.OffsetOldest
	config.Consumer.IsolationLevel = sarama.ReadCommitted
	config.Net.Proxy.Enable, config.Net.Proxy.Dialer = true, &network
	if b.IsImpatient {
		config.Consumer.Group.Session.Timeout, config.Consumer.Group.Heartbeat.Interval = shortWait, shortWait/10
	}
	switch b.Setting {
	case "no group":
		group, config.Consumer.Offsets.Initial = "", sarama.OffsetNewest
	case "no group with OffsetOldest":
		group = ""
	case "OffsetNewest":
		config.Consumer.Offsets.Initial = sarama.OffsetNewest
	}
	return kafka.SubscriberConfig{
		Brokers: strings.Split(b.address(), ","), Unmarshaler: kafka.DefaultMarshaler{}, ConsumerGroup: group, OverwriteSaramaConfig: config,
	}
}

func (b broker) kafkaAdmin(t *testing.T) sarama.ClusterAdmin {
	t.Helper()
	config := b.kafkaConfig("")
	config.OverwriteSaramaConfig.Admin.Timeout = time.Minute
	admin := killtest.Must(sarama.NewClusterAdmin(config.Brokers, config.OverwriteSaramaConfig))
	t.Cleanup(func() { require.NoError(t, admin.Close()) })
	return admin
}

func (b broker) amqpConfig(topic string) amqp.Config {
	config := amqp.NewDurableQueueConfig(b.address())
	config.Connection.AmqpConfig = &amqp091.Config{Dial: network.Dial}
	config.Queue.Arguments = amqp091.Table{
		"x-queue-type": "quorum", "x-single-active-consumer": true, "x-dead-letter-exchange": "", "x-dead-letter-routing-key": topic + ".dead",
	}
	config.Consume.Arguments = amqp091.Table{"x-consumer-timeout": 86_400_000}
	config.Marshaler = amqpmessage.Marshaler{}
	switch b.Setting {
	case "a limit of 5":
		config.Queue.Arguments["x-delivery-limit"] = 5
	case "classic":
		config.Queue.Arguments, config.Consume.Arguments = nil, nil
	case "AutoDelete":
		config.Queue.Arguments, config.Consume.Arguments, config.Queue.AutoDelete = nil, nil, true
	case "Exclusive":
		config.Queue.Arguments, config.Consume.Arguments, config.Queue.Exclusive = nil, nil, true
	case "x-expires":
		config.Queue.Arguments, config.Consume.Arguments = amqp091.Table{"x-expires": 2000}, nil
	case "stream":
		config.Queue.Arguments, config.Consume.Arguments = amqp091.Table{"x-queue-type": "stream"}, nil
	case "NoRequeueOnNack":
		config.Consume.NoRequeueOnNack = true
	}
	return config
}

func (b broker) amqpChannel(t *testing.T) *amqp091.Channel {
	t.Helper()
	conn := killtest.Must(amqp091.Dial(b.address()))
	t.Cleanup(func() { require.NoError(t, conn.Close()) })
	return killtest.Must(conn.Channel())
}

func (b broker) redisClient() *redis.Client {
	return redis.NewClient(killtest.Must(redis.ParseURL(b.address())))
}

func (b broker) pool() *pgxpool.Pool {
	return killtest.Must(pgxpool.New(context.Background(), b.Database+"&pool_max_conns=6"))
}

func (broker) sqlSubscriber(pool *pgxpool.Pool, group string, logger watermill.LoggerAdapter) *wsql.Subscriber {
	return killtest.Must(wsql.NewSubscriber(wsql.BeginnerFromPgx(pool), wsql.SubscriberConfig{
		ConsumerGroup:  group,
		SchemaAdapter:  wsql.DefaultPostgreSQLSchema{GeneratePayloadType: func(string) string { return "BYTEA" }},
		OffsetsAdapter: wsql.DefaultPostgreSQLOffsetsAdapter{},
	}, logger))
}
