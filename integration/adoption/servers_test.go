package adoption_test

import (
	"context"
	"database/sql"
	"io"
	"net"
	"net/url"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill-redisstream/pkg/redisstream"
	"github.com/go-sql-driver/mysql"
	_ "github.com/lib/pq"
	amqp091 "github.com/rabbitmq/amqp091-go"
	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/pgtest"
)

func useMySQL(d *deployment) {
	address := must(mysql.ParseDSN(pgtest.URL(d.t, "IDEMPOTENCY_MYSQL_URL")))
	admin := must(sql.Open("mysql", address.FormatDSN()))
	address.DBName = d.Config.Topic
	must(admin.Exec("create database " + address.DBName))
	d.t.Cleanup(func() {
		must(admin.Exec("drop database " + address.DBName))
		require.NoError(d.t, admin.Close())
	})
	d.db = must(sql.Open("mysql", address.FormatDSN()))
	address.Addr = startProxy(d, address.Addr)
	d.Config.Database = address.FormatDSN()
}

func usePostgres(d *deployment) {
	address := must(url.Parse(pgtest.URL(d.t, pgtest.URLVariable)))
	query := address.Query()
	query.Set("search_path", pgtest.Schema(d.t))
	address.RawQuery = query.Encode()
	d.db = must(sql.Open("postgres", address.String()))
	address.Host = startProxy(d, address.Host)
	d.Config.Database = address.String()
}

func useRabbitMQ(d *deployment) {
	d.Config.Broker = pgtest.URL(d.t, "IDEMPOTENCY_AMQP_URL")
	conn := must(amqp091.Dial(d.Config.Broker))
	channel, topic := must(conn.Channel()), d.Config.Topic
	d.t.Cleanup(func() {
		for _, suffix := range []string{"", ".dead", ".placed", ".ship"} {
			must(channel.QueueDelete(topic+suffix, false, false, false))
		}
		require.NoError(d.t, channel.ExchangeDelete(topic+".placed", false, false))
		require.NoError(d.t, conn.Close())
	})
	d.publisher = must(amqp.NewPublisher(amqp.NewDurableQueueConfig(d.Config.Broker), watermill.NopLogger{}))
	dead := must(channel.QueueDeclare(topic+".dead", true, false, false, false, nil)).Name
	d.deadLetters = func() int { return must(channel.QueueDeclarePassive(dead, true, false, false, false, nil)).Messages }
}

func useRedis(d *deployment) {
	d.Config.Broker = pgtest.URL(d.t, "IDEMPOTENCY_REDIS_URL")
	connect := func() *redis.Client { return redis.NewClient(must(redis.ParseURL(d.Config.Broker))) }
	client, topic, ctx := connect(), d.Config.Topic, context.WithoutCancel(d.t.Context())
	d.t.Cleanup(func() {
		require.NoError(d.t, client.Del(ctx, topic, topic+".dead").Err())
		require.NoError(d.t, client.Close())
	})
	d.publisher = must(redisstream.NewPublisher(redisstream.PublisherConfig{Client: connect()}, nil))
	d.deadLetters = func() int { return int(must(client.XLen(ctx, topic+".dead").Result())) }
}

// startProxy returns another address of the database. During an outage, each request to it breaks its connection.
func startProxy(d *deployment, database string) string {
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	d.t.Cleanup(func() { require.NoError(d.t, listener.Close()) })
	relay := func(to io.WriteCloser, from io.Reader) {
		_, _ = io.Copy(to, from)
		_ = to.Close()
	}
	go func() {
		for {
			client, err := listener.Accept()
			if err != nil {
				return
			}
			server := must(net.Dial("tcp", database))
			go relay(client, server)
			go relay(databaseConn{server, d}, client)
		}
	}()
	return listener.Addr().String()
}

type databaseConn struct {
	net.Conn
	d *deployment
}

func (c databaseConn) Write(p []byte) (int, error) {
	if c.d.isDatabaseDown.Load() {
		c.d.refusals.Add(1)
		return 0, net.ErrClosed
	}
	return c.Conn.Write(p)
}
