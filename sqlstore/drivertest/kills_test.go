package drivertest

import (
	"bufio"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"log"
	"math/rand/v2"
	"os"
	"strconv"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/mysqltest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/proctest"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

const (
	killsVariable    = "IDEMPOTENCY_TEST_KILLS"
	consumerVariable = "IDEMPOTENCY_TEST_CONSUMER" // address of the database
)

// TestKills delivers each event to three consumers at once. It kills a server or a consumer again and again, and then counts what the
// database has committed. In a Galera cluster, each consumer has a node of its own, and most conflicts appear at COMMIT.
func TestKills(t *testing.T) {
	t.Parallel()
	kills, _ := strconv.Atoi(os.Getenv(killsVariable))
	if kills == 0 {
		t.Skip("takes minutes; run: make mysql or make cluster")
	}
	for name, start := range map[string]func(t *testing.T) []*mysqltest.Node{
		"MariaDB": mysqltest.StartMariaDB, "MySQL": mysqltest.StartMySQL, "Galera": mysqltest.StartCluster,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			nodes := start(t)
			var addresses []string
			for _, node := range nodes {
				addresses = append(addresses, node.Address())
			}
			testKills(t, addresses, nodes, kills)
		})
	}
}

// TestMySQLKilledConsumers leaves the server alone, so its result does not depend on how the server recovers from a crash.
func TestMySQLKilledConsumers(t *testing.T) {
	t.Parallel()
	testKills(t, []string{mySQL(t, "").FormatDSN()}, nil, 6)
}

// testKills takes the addresses of one database, and the servers that it may kill.
func testKills(t *testing.T, addresses []string, nodes []*mysqltest.Node, kills int) {
	t.Helper()
	db := openDB(t, "mysql", addresses[0], 1)
	db.SetMaxIdleConns(0)
	require.NoError(t, sqlstore.Migrate(t.Context(), db, sqlstore.MySQL()))
	_, err := db.ExecContext(t.Context(), "create table effect (id bigint auto_increment primary key, name varchar(20) not null)")
	require.NoError(t, err)

	consumers := make([]*consumerProcess, 3)
	group, ctx := errgroup.WithContext(t.Context())
	for i := range consumers {
		c := &consumerProcess{address: addresses[i%len(addresses)], events: make(chan string), kill: make(chan struct{})}
		consumers[i] = c
		group.Go(func() error { return c.run(ctx) })
	}
	killing, stop := context.WithCancel(ctx)
	group.Go(func() error {
		defer stop()
		return killAtRandom(ctx, nodes, consumers, kills)
	})
	events := 0
	for ; killing.Err() == nil; events++ {
		for _, c := range consumers {
			select {
			case c.events <- strconv.Itoa(events):
			case <-ctx.Done():
			}
		}
	}
	for _, c := range consumers {
		close(c.events)
	}
	require.NoError(t, group.Wait())

	for i, address := range addresses {
		db := openDB(t, "mysql", address, 1)
		checkTables(t, db)
		var effects, processed, claims int
		require.NoError(t, db.QueryRowContext(t.Context(),
			"select count(*), count(distinct name), (select count(*) from idempotency_claim) from effect").Scan(&effects, &processed, &claims))
		t.Logf("node %d: %d events, %d kills, %d lost, %d doubled", i, events, kills, events-processed, effects-processed)
		require.Equal(t, []int{events, events, events}, []int{effects, processed, claims})
	}
}

// checkTables separates a fault of the server from one of the library. A damaged index may return a row twice, or admit a second claim.
func checkTables(t *testing.T, db *sql.DB) {
	t.Helper()
	for _, table := range []string{"effect", "idempotency_claim"} {
		// The first row is the first complaint, if there is one.
		var result string
		require.NoError(t, db.QueryRowContext(t.Context(), "check table "+table).Scan(new(string), new(string), new(string), &result))
		require.Equal(t, "OK", result, "the server has damaged the table %s", table)
	}
}

// killAtRandom kills consumers and servers in turns.
func killAtRandom(ctx context.Context, nodes []*mysqltest.Node, consumers []*consumerProcess, kills int) error {
	for i := range kills {
		<-time.After(rand.N(time.Second)) // any moment
		if i%2 == 0 || len(nodes) == 0 {
			select {
			case consumers[rand.N(len(consumers))].kill <- struct{}{}:
				continue
			case <-ctx.Done():
				return ctx.Err()
			}
		}
		node := nodes[rand.N(len(nodes))]
		node.Kill()
		if err := node.Start(); err != nil {
			return err
		}
	}
	return nil
}

// consumerProcess sends events to a process, and those that it has not acked to the next one, as a broker does.
type consumerProcess struct {
	address string
	events  chan string
	kill    chan struct{}
}

// run fails if a process ends by itself.
func (c *consumerProcess) run(ctx context.Context) error {
	unacked := make(map[string]bool)
	for events := c.events; ctx.Err() == nil && (events != nil || len(unacked) > 0); {
		process := proctest.Command(consumerVariable + "=" + c.address)
		input, err := process.StdinPipe()
		if err != nil {
			return err
		}
		output, err := process.StdoutPipe()
		if err := errors.Join(err, process.Start()); err != nil {
			return err
		}
		acks := make(chan string)
		go func() {
			defer close(acks)
			for lines := bufio.NewScanner(output); lines.Scan(); {
				acks <- lines.Text()
			}
		}()
		// A write fails only if the process has ended, which Kill reports below.
		for eventID := range unacked {
			_, _ = fmt.Fprintln(input, eventID)
		}
		// A kill waits for the first ack, so that it hits a process at work.
		var kill chan struct{}
		for isRunning := true; isRunning; {
			next := events
			if len(unacked) >= 4 {
				next = nil
			}
			select {
			case eventID, isOpen := <-next:
				if !isOpen {
					events = nil
					break
				}
				unacked[eventID] = true
				_, _ = fmt.Fprintln(input, eventID)
			case eventID, isOpen := <-acks:
				delete(unacked, eventID)
				isRunning, kill = isOpen, c.kill
			case <-ctx.Done():
				_ = process.Process.Kill()
			case <-kill:
				_ = process.Process.Kill()
			}
			if events == nil && len(unacked) == 0 {
				_ = process.Process.Kill()
			}
		}
		if err := proctest.Kill(process); err != nil {
			return err
		}
	}
	return nil
}

// consume is the process of a consumer. It reads event IDs and prints those that it acks.
func consume(address string) error {
	db, err := sql.Open("mysql", address)
	if err != nil {
		return err
	}
	db.SetMaxOpenConns(8)
	db.SetMaxIdleConns(8)
	// The server may be down.
	store, err := sqlstore.New(context.Background(), db, sqlstore.MySQL())
	for deadline := time.Now().Add(2 * time.Minute); err != nil; store, err = sqlstore.New(context.Background(), db, sqlstore.MySQL()) {
		if time.Now().After(deadline) {
			return err
		}
		<-time.After(100 * time.Millisecond)
	}
	idem, err := idempotency.New(store, idempotency.WithSubscriberID("shipping"), idempotency.WithLogger(watermill.NopLogger{}))
	if err != nil {
		return err
	}
	handle := idem.Middleware(idempotency.Handler(func(ctx context.Context, tx *sql.Tx, msg *message.Message) ([]*message.Message, error) {
		_, err := tx.ExecContext(ctx, "insert into effect (name) values (?)", msg.UUID)
		return nil, err
	}))
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		go deliverUntilAcked(handle, lines.Text())
	}
	return errors.New("the test has ended without killing its consumer")
}

// deliverUntilAcked sends an event again after each nack, as a broker does. All events are healthy, so an error ends the process:
// a PoisonQueue would have made the event a dead letter.
func deliverUntilAcked(handle message.HandlerFunc, eventID string) {
	for {
		msg := message.NewMessage(eventID, nil)
		if _, err := handle(msg); err != nil {
			log.Fatalf("the healthy event %s has failed: %v", eventID, err)
		}
		select {
		case <-msg.Nacked():
		default:
			fmt.Println(eventID)
			return
		}
	}
}
