package order_test

import (
	"database/sql"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"syscall"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/brokers"
	"github.com/watermill-idempotency/idempotency/integration/pgserver"
	"github.com/watermill-idempotency/idempotency/internal/testkit/mysqltest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/proctest"
)

// TestParking kills and pauses consumers that park events, and crashes their database. ORDER_KILLS makes it longer, and combines each
// broker with each database. MariaDB takes the place of MySQL unless IDEMPOTENCY_MYSQLD is set.
func TestParking(t *testing.T) {
	t.Parallel()
	if testing.Short() {
		t.Skip("needs brokers and databases: not run with -short")
	}
	kills, sites := 2, []site{{Broker: "kafka", Driver: "pgx"}, {Broker: "rabbitmq", Driver: "mysql"}}
	if n, err := strconv.Atoi(os.Getenv("ORDER_KILLS")); err == nil {
		kills, sites = n, append(sites, site{Broker: "kafka", Driver: "mysql"}, site{Broker: "rabbitmq", Driver: "pgx"})
	}
	for _, s := range sites {
		t.Run(s.Broker+"/"+s.Driver, func(t *testing.T) {
			t.Parallel()
			testParking(t, s, kills)
		})
	}
}

func testParking(t *testing.T, s site, kills int) {
	t.Helper()
	const backlog, effectsAKill, longestPause = 200, 40, 15 * time.Second
	var crash func()
	s.Address, crash = startDatabase(t, s.Driver)
	s.Topic = "parking_" + watermill.NewShortUUID()
	db, err := sql.Open(s.Driver, s.Address)
	require.NoError(t, err)
	defer func() { _ = db.Close() }()
	_, err = db.ExecContext(t.Context(), "create table effect (id serial primary key, event_key int, number int)")
	require.NoError(t, err)
	publishNext := s.producer(t)
	consumers := []*exec.Cmd{s.start(t), s.start(t), s.start(t)}

	var events, crashes, pauses, mostParked int
	var now progress
	for n := range kills {
		// A kill must meet parked events. Stopped keys may hold the whole backlog until their leases expire.
		for goal := now.effects + effectsAKill; now.effects < goal || now.parked == 0; {
			for ; events < now.effects+backlog; events++ {
				publishNext()
			}
			before := now
			now = awaitProgress(t, db, func(p progress) bool { return p != before })
		}
		mostParked = max(mostParked, now.parked)
		i := rand.IntN(len(consumers))
		require.NoError(t, proctest.Kill(consumers[i]))
		consumers[i] = s.start(t)
		switch n % 10 {
		case 0:
			crash()
			crashes++
		case 5: // The consumer may wake up when others have its partitions and leases.
			paused := consumers[(i+1)%len(consumers)].Process
			require.NoError(t, paused.Signal(syscall.SIGSTOP))
			time.AfterFunc(rand.N(longestPause), func() { _ = paused.Signal(syscall.SIGCONT) })
			pauses++
		}
	}
	awaitProgress(t, db, func(p progress) bool { return p.effects >= events && p.parked == 0 })

	var effects, doubled, disordered int
	require.NoError(t, db.QueryRowContext(t.Context(), judge).Scan(&effects, &doubled, &disordered))
	t.Logf("%d events, up to %d parked, %d kills, %d pauses, %d crashes of the database: %d lost, %d doubled, %d keys out of order",
		events, mostParked, kills, pauses, crashes, events-effects+doubled, doubled, disordered)
	require.Equal(t, []int{events, 0, 0}, []int{effects, doubled, disordered})
}

// startDatabase returns the address of a new server, and a function that kills and restarts it.
func startDatabase(t *testing.T, driver string) (address string, crash func()) {
	t.Helper()
	if driver == "mysql" {
		start := mysqltest.StartMariaDB
		if os.Getenv("IDEMPOTENCY_MYSQLD") != "" {
			start = mysqltest.StartMySQL
		}
		node := start(t)[0]
		return node.Address(), func() {
			node.Kill()
			require.NoError(t, node.Start())
		}
	}
	server, err := pgserver.New(t.TempDir(), "127.0.0.1")
	require.NoError(t, err)
	require.NoError(t, os.Chmod(filepath.Dir(server.Dir), 0o755))
	require.NoError(t, server.Init(""))
	require.NoError(t, server.Start())
	t.Cleanup(func() { require.NoError(t, server.Kill()) })
	return server.URL(), func() {
		require.NoError(t, server.Kill())
		require.NoError(t, server.Start())
	}
}

// producer creates the topic, and returns a function that publishes the next event of some key. One time in ten, that function repeats
// an event of the key afterwards.
func (s site) producer(t *testing.T) (publishNext func()) {
	t.Helper()
	subscriber, err := s.subscriber()
	require.NoError(t, err)
	require.NoError(t, subscriber.SubscribeInitialize(s.Topic))
	require.NoError(t, subscriber.Close())
	publisher, err := brokers.Keyed[s.Broker].Publisher()
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, publisher.Close()) })
	send := func(key, number int) {
		msg := message.NewMessage(fmt.Sprintf("%d/%d", key, number), nil)
		msg.Metadata.Set(brokers.KeyMetadata, strconv.Itoa(key))
		// A new partition may have no leader yet.
		require.Eventually(t, func() bool { return publisher.Publish(s.Topic, msg) == nil }, patience, 100*time.Millisecond)
	}
	var numbers [keys]int
	return func() {
		key := rand.IntN(keys)
		send(key, numbers[key])
		numbers[key]++
		if rand.IntN(10) == 0 {
			send(key, max(0, numbers[key]-1-rand.IntN(3)))
		}
	}
}

func (s site) start(t *testing.T) *exec.Cmd {
	t.Helper()
	spec, err := json.Marshal(s)
	require.NoError(t, err)
	consumer := proctest.Command(parkingVariable + "=" + string(spec))
	require.NoError(t, consumer.Start())
	t.Cleanup(func() { require.NoError(t, proctest.Kill(consumer)) })
	return consumer
}

type progress struct{ effects, parked int }

func awaitProgress(t *testing.T, db *sql.DB, isEnough func(p progress) bool) (p progress) {
	t.Helper()
	for began := time.Now(); ; <-time.After(50 * time.Millisecond) {
		row := db.QueryRowContext(t.Context(), "select (select count(*) from effect), (select count(*) from idempotency_parked)")
		err := row.Scan(&p.effects, &p.parked)
		if err == nil && isEnough(p) {
			return p
		}
		require.Less(t, time.Since(began), patience, "the consumers stand still at %+v; error: %v", p, err)
	}
}
