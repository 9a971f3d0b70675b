// Package seats kills a service that sells seats with GORM, MySQL and RabbitMQ, and counts what it has sold.
//
// The instances are processes: this test binary, run again.
package seats_test

import (
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"database/sql"
	"fmt"
	"log"
	"os"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/go-sql-driver/mysql"
	amqp091 "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/watermill-idempotency/idempotency/integration/brokers"
	"github.com/watermill-idempotency/idempotency/internal/testkit/proctest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
)

const (
	instances = 2
	seats     = 20 // of a show
	requests  = 30 // for a show
	copies    = 2  // of a request

	booked, dead = ".booked", ".dead"

	addressVariable, queueVariable = "SEATS_DATABASE", "SEATS_QUEUE"
)

func TestMain(m *testing.M) {
	if address := os.Getenv(addressVariable); address != "" {
		log.Fatal(serve(address, os.Getenv(queueVariable)))
	}
	goleak.VerifyTestMain(m)
}

// TestMySQLSellsEachSeatOnce sells shows until SEATS_KILLS kills have interrupted a sale.
func TestMySQLSellsEachSeatOnce(t *testing.T) {
	t.Parallel()
	kills := must(strconv.Atoi(cmp.Or(os.Getenv("SEATS_KILLS"), "3")))
	name := "test_" + strings.ToLower(rand.Text())
	address, pool := createDatabase(t, name)
	db := must(openGORM(pool))
	require.NoError(t, db.AutoMigrate(&show{}, &booking{}, &letter{}, &delivery{}))
	channel := createQueues(t, name, name+booked, name+dead)
	count := func(query string) (n int) {
		require.NoError(t, pool.QueryRowContext(t.Context(), query).Scan(&n))
		return n
	}
	await := func(query string, n int) {
		require.Eventually(t, func() bool { return count(query) >= n }, 3*time.Minute, 10*time.Millisecond, "%s: want %d", query, n)
	}
	var kill [instances]func()
	for i := range kill {
		kill[i] = startInstance(t, address, name)
	}

	shows := 0
	for hits := 0; hits < kills; {
		require.Eventually(t, func() bool {
			return must(channel.QueueDeclarePassive(name, true, false, false, false, nil)).Consumers == instances
		}, 3*time.Minute, 20*time.Millisecond, "an instance does not start")
		shows++
		require.Less(t, shows, 20*kills, "the kills come too late")
		require.NoError(t, db.Create(&show{ID: int64(shows), Seats: seats}).Error)
		publishRequests(t, channel, name, shows)
		await("select count(*) from bookings", (shows-1)*requests+1+shows*7%seats)
		kill[shows%instances]()
		if count("select count(*) from bookings") < shows*requests {
			hits++
		}
		kill[shows%instances] = startInstance(t, address, name)
	}
	await("select count(distinct copy) from deliveries", shows*requests*copies)

	require.Zero(t, count(fmt.Sprintf("select count(*) from (select 1 from bookings group by show_id having sum(has_seat) > %d) s", seats)), "oversold shows")
	require.Equal(t, shows*seats, count("select count(*) from bookings where has_seat"))
	require.Equal(t, shows*requests, count("select count(distinct request) from bookings"), "requests are lost")
	require.Equal(t, shows*requests, count("select count(*) from bookings"), "requests are doubled")
	await("select count(distinct request) from letters", shows*requests)
	require.Equal(t, shows*requests, count("select count(*) from letters"), "letters are doubled")
	require.Zero(t, must(channel.QueueDeclarePassive(name+dead, true, false, false, false, nil)).Messages, "dead letters")
	t.Logf("%d kills, %d during a sale; %d requests in %d deliveries for %d seats",
		shows, kills, shows*requests, count("select count(*) from deliveries"), shows*seats)
}

func createDatabase(t *testing.T, name string) (address string, pool *sql.DB) {
	t.Helper()
	config := must(mysql.ParseDSN(servers.Address(t, servers.MySQL)))
	admin := must(sql.Open("mysql", config.FormatDSN()))
	must(admin.ExecContext(t.Context(), "create database "+name))
	config.DBName, config.MultiStatements = name, true
	pool = must(sql.Open("mysql", config.FormatDSN()))
	t.Cleanup(func() {
		require.NoError(t, pool.Close())
		must(admin.ExecContext(context.WithoutCancel(t.Context()), "drop database "+name))
		require.NoError(t, admin.Close())
	})
	return config.FormatDSN(), pool
}

func createQueues(t *testing.T, names ...string) *amqp091.Channel {
	t.Helper()
	conn := must(amqp091.Dial(servers.Address(t, servers.RabbitMQ)))
	t.Cleanup(func() { require.NoError(t, conn.Close()) })
	channel := must(conn.Channel())
	for _, name := range names {
		subscriber := must(brokers.All["rabbitmq"].Subscriber(name, 1))
		require.NoError(t, subscriber.(message.SubscribeInitializer).SubscribeInitialize(name))
		require.NoError(t, subscriber.Close())
		t.Cleanup(func() { must(channel.QueueDelete(name, false, false, false)) })
	}
	return channel
}

// publishRequests waits for no confirmations, so that the requests arrive together.
func publishRequests(t *testing.T, channel *amqp091.Channel, queue string, showID int) {
	t.Helper()
	for i := range requests * copies {
		require.NoError(t, channel.PublishWithContext(t.Context(), "", queue, false, false, amqp091.Publishing{
			MessageId: fmt.Sprint(showID, "-", i/copies), Headers: amqp091.Table{"copy": rand.Text()}, Body: []byte(strconv.Itoa(showID)),
		}))
	}
}

// startInstance returns a function that sends SIGKILL. It fails the test if the instance has ended before, as it does after a data race.
func startInstance(t *testing.T, address, queue string) (kill func()) {
	t.Helper()
	cmd := proctest.Command(addressVariable+"="+address, queueVariable+"="+queue)
	var output bytes.Buffer
	cmd.Stderr = &output
	require.NoError(t, cmd.Start())
	kill = sync.OnceFunc(func() {
		if err := proctest.Kill(cmd); err != nil || t.Failed() {
			t.Errorf("an instance has ended with %v:\n%s", cmd.ProcessState, &output)
		}
	})
	t.Cleanup(kill)
	return kill
}
