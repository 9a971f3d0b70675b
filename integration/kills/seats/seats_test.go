// Package seats kills a service that sells seats with GORM, MySQL and RabbitMQ, and counts what it has sold. It needs MariaDB or
// MySQL, and RabbitMQ.
package seats_test

import (
	"crypto/rand"
	"database/sql"
	"fmt"
	"strconv"
	"testing"
	"time"

	amqp091 "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/brokers"
	"github.com/watermill-idempotency/idempotency/integration/internal/killtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/leaktest"
)

const (
	instances = 2
	seats     = 20 // of a show
	requests  = 30 // for a show
	copies    = 2  // of a request

	booked, dead = ".booked", ".dead"
)

func TestMain(m *testing.M) {
	killtest.ServeIfChild[service](killtest.Fail)
	leaktest.Main(m)
}

func TestMySQLSellsEachSeatOnce(t *testing.T) {
	t.Parallel()
	t.Run("AtReadCommitted", func(t *testing.T) { sellSeats(t, sql.LevelReadCommitted) })
	t.Run("AtSerializable", func(t *testing.T) { sellSeats(t, sql.LevelSerializable) })
}

// sellSeats counts only kills that interrupt a sale, so it sells shows until it has enough of those.
func sellSeats(t *testing.T, level sql.IsolationLevel) { //nolint:thelper // It is the body of a test.
	t.Parallel()
	run := killtest.Begin(t, 3)
	run.Poll = 10 * time.Millisecond // A sale is over soon.
	database := run.NewMySQLDatabase()
	database.MultiStatements = true
	s := service{Database: database.FormatDSN(), Queue: killtest.NewName(), Level: level}
	pool := run.Open("mysql", s.Database)
	db := killtest.Must(openGORM(pool))
	require.NoError(t, db.AutoMigrate(&show{}, &booking{}, &letter{}, &delivery{}))
	channel := run.NewQueues(brokers.QuorumQueue(), s.Queue, s.Queue+booked, s.Queue+dead)
	fleet := run.StartFleet(instances, s, nil)

	shows := 0
	for hits := 0; hits < run.Kills; {
		run.AwaitTrue("all instances", func() bool { return killtest.Queue(channel, s.Queue).Consumers == instances })
		shows++
		require.Less(t, shows, 20*run.Kills, "the kills come too late")
		require.NoError(t, db.Create(&show{ID: int64(shows), Seats: seats}).Error)
		publishRequests(t, channel, s.Queue, shows)
		run.AwaitQuery(pool, (shows-1)*requests+1+shows*7%seats, "select count(*) from bookings")
		fleet.Processes[shows%instances].Kill()
		if run.Count(pool, "select count(*) from bookings") < shows*requests {
			hits++
		}
		fleet.Replace(shows % instances)
	}
	run.AwaitQuery(pool, shows*requests*copies, "select count(distinct copy) from deliveries")

	oversold := fmt.Sprintf("select count(*) from (select 1 from bookings group by show_id having sum(has_seat) > %d) s", seats)
	require.Zero(t, run.Count(pool, oversold), "oversold shows")
	require.Equal(t, shows*seats, run.Count(pool, "select count(*) from bookings where has_seat"))
	run.Judge(shows*requests, "select request, 0 from bookings", pool)
	run.AwaitQuery(pool, shows*requests, "select count(distinct request) from letters")
	run.Judge(shows*requests, "select request, 0 from letters", pool)
	require.Zero(t, killtest.Queue(channel, s.Queue+dead).Messages, "dead letters")
	t.Logf("%d kills, %d during a sale; %d deliveries for %d seats", shows, run.Kills, run.Count(pool, "select count(*) from deliveries"), shows*seats)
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
