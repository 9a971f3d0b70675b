// Package parking kills and pauses consumers that park events, and crashes their database. It needs Kafka and RabbitMQ, and starts
// PostgreSQL and MariaDB itself. If IDEMPOTENCY_MYSQLD is set, that program takes the place of MariaDB.
package parking_test

import (
	"database/sql"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	_ "github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/brokers"
	"github.com/watermill-idempotency/idempotency/integration/internal/killtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/pgserver"
	"github.com/watermill-idempotency/idempotency/internal/testkit/mysqltest"
)

const keys, backlog, effectsAKill, longestPause = 50, 200, 40, 15 * time.Second

func TestMain(m *testing.M) {
	killtest.ServeIfChild[consumer](killtest.Restart)
	m.Run()
}

func TestParking(t *testing.T) {
	t.Parallel()
	onAllServers(t, consumer{AtOnce: 8}, testParking)
}

func onAllServers(t *testing.T, settings consumer, test func(run *killtest.Run, c consumer)) {
	t.Helper()
	killtest.NeedBrokers(t)
	for broker := range brokers.Keyed {
		for _, driver := range []string{"pgx", "mysql"} {
			t.Run(broker+"/"+driver, func(t *testing.T) {
				t.Parallel()
				c := settings
				c.Broker, c.Topic, c.Driver = broker, killtest.NewName(), driver
				test(killtest.Begin(t, 2), c)
			})
		}
	}
}

func testParking(run *killtest.Run, c consumer) {
	run.Poll = 50 * time.Millisecond
	publishNext := producer(run, c, keys)
	var crash func() error
	c.Address, crash = startDatabase(run.T, c.Driver)
	db := run.Open(c.Driver, c.Address)
	run.Exec(db, "create table effect (id serial primary key, event_key int, number int)")
	fleet := run.StartFleet(3, c, nil)

	var events, crashes, pauses, mostParked int
	var now progress
	for n := range run.Kills {
		// Stopped keys may hold the whole backlog until their leases expire.
		goal := now.effects + effectsAKill
		run.Await("parked events, which the kill must meet", func() (any, bool) {
			for ; events < now.effects+backlog; events++ {
				publishNext(run.Random.IntN(keys))
			}
			err := now.read(run, db)
			return fmt.Sprint(now, err), err == nil && now.effects >= goal && now.parked > 0
		})
		mostParked = max(mostParked, now.parked)
		neighbor := fleet.ReplaceAny()
		switch n % 10 {
		case 0:
			require.NoError(run, crash())
			crashes++
		case 5: // The consumer may wake up when others have its partitions and leases.
			time.AfterFunc(run.Random.Duration(longestPause), neighbor.Pause())
			pauses++
		}
	}
	run.Await("the last events", func() (any, bool) {
		err := now.read(run, db)
		return fmt.Sprint(now, err), err == nil && now.effects >= events && now.parked == 0
	})

	run.Logf("up to %d events parked, %d pauses, %d crashes of the database", mostParked, pauses, crashes)
	run.Judge(events, "select event_key, number from effect order by id", db)
}

type progress struct{ effects, parked int }

// read fails until a consumer has made the table, and for connections from before a crash.
func (p *progress) read(run *killtest.Run, db *sql.DB) error {
	return db.QueryRowContext(run.Context(), "select (select count(*) from effect), (select count(*) from idempotency_parked)").Scan(&p.effects, &p.parked)
}

// startDatabase returns the address of a new server, and a function that kills and restarts it.
func startDatabase(t *testing.T, driver string) (address string, crash func() error) {
	t.Helper()
	if driver == "mysql" {
		start := mysqltest.StartMariaDB
		if os.Getenv("IDEMPOTENCY_MYSQLD") != "" {
			start = mysqltest.StartMySQL
		}
		node := start(t)
		return node.Address(), node.Crash
	}
	// Outgoing connections do not use this address, so they cannot take the port while the server is down.
	server := killtest.Must(pgserver.New(t.TempDir(), "127.0.0.2"))
	require.NoError(t, os.Chmod(filepath.Dir(server.Dir), 0o755))
	require.NoError(t, server.Init(""))
	require.NoError(t, server.Start())
	t.Cleanup(func() { require.NoError(t, server.Kill()) })
	return server.URL(), func() error { return errors.Join(server.Kill(), server.Start()) }
}

// producer creates the topic, and returns a function that publishes the next event of a key. One time in ten, that function repeats
// an event of the key afterwards. It is safe for concurrent use.
func producer(run *killtest.Run, c consumer, keys int) (publishNext func(key int) (eventID string, hasRepeated bool)) {
	subscriber := c.subscriber()
	require.NoError(run, errors.Join(subscriber.SubscribeInitialize(c.Topic), subscriber.Close()))
	publisher := killtest.Must(brokers.Keyed[c.Broker].Publisher())
	run.Cleanup(func() { require.NoError(run, publisher.Close()) })
	send := func(key, number int) (eventID string) {
		msg := message.NewMessage(fmt.Sprintf("%d/%d", key, number), nil)
		msg.Metadata.Set(brokers.KeyMetadata, strconv.Itoa(key))
		run.AwaitTrue("the broker to take an event", func() bool { return publisher.Publish(c.Topic, msg) == nil })
		return msg.UUID
	}
	numbers, locks := make([]int, keys), make([]sync.Mutex, keys)
	return func(key int) (eventID string, hasRepeated bool) {
		locks[key].Lock()
		defer locks[key].Unlock()
		eventID = send(key, numbers[key])
		numbers[key]++
		if hasRepeated = run.Random.IntN(10) == 0; hasRepeated {
			send(key, max(0, numbers[key]-1-run.Random.IntN(3)))
		}
		return eventID, hasRepeated
	}
}
