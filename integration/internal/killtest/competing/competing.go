// Package competing delivers each event to three consumers on MySQL at once, while it kills them.
package competing

import (
	"bufio"
	"context"
	"database/sql"
	"errors"
	"log"
	"os"
	"strconv"
	"sync"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/killtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/mysqltest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/sqltest"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

const acked = "acked"

// KillConsumers leaves the server alone, so its result does not depend on how the server recovers from a crash.
func KillConsumers(run *killtest.Run) {
	kill(run, []string{run.NewMySQLDatabase().FormatDSN()}, nil)
}

// KillConsumersAndServers kills both in turns. The nodes hold one database.
func KillConsumersAndServers(run *killtest.Run, nodes ...*mysqltest.Node) {
	var addresses []string
	for _, node := range nodes {
		addresses = append(addresses, node.Address())
	}
	kill(run, addresses, nodes)
}

func kill(run *killtest.Run, addresses []string, nodes []*mysqltest.Node) {
	db := run.Open("mysql", addresses[0])
	db.SetMaxIdleConns(0)
	require.NoError(run, sqlstore.Migrate(run.Context(), db, sqlstore.MySQL()))
	run.Exec(db, "create table effect (id bigint auto_increment primary key, name varchar(20) not null)")
	queues := make([]*queue, 3)
	for i := range queues {
		queues[i] = &queue{consumer: Consumer{addresses[i%len(addresses)]}, window: make(chan struct{}, 4), unacked: make(map[string]bool)}
		queues[i].start(run)
	}
	events := 0
	stop := run.Repeat(func(ctx context.Context, _ killtest.Random) {
		for _, q := range queues {
			select {
			case q.window <- struct{}{}:
			case <-ctx.Done():
				return
			}
		}
		for _, q := range queues {
			q.send(strconv.Itoa(events))
		}
		events++
	})

	for n := range run.Kills {
		run.Random.Sleep(run.Context(), time.Second)
		if n%2 == 1 && len(nodes) > 0 {
			require.NoError(run, nodes[run.Random.IntN(len(nodes))].Crash())
			continue
		}
		q := queues[run.Random.IntN(len(queues))]
		run.AwaitTrue("the first ack, so that the kill hits a process at work", func() bool { return q.process.Reports(acked) > 0 })
		q.process.Kill()
		q.start(run)
	}
	stop()
	for _, q := range queues {
		run.Await("the last acks", q.isEmpty)
		q.process.Kill()
	}

	for _, address := range addresses {
		db := run.Open("mysql", address)
		checkTables(run, db)
		run.Judge(events, "select name, 0 from effect", db)
		require.Equal(run, events, run.Count(db, "select count(*) from idempotency_claim"))
	}
}

// checkTables separates a fault of the server from one of the library. A damaged index may return a row twice, or admit a second claim.
func checkTables(run *killtest.Run, db *sql.DB) {
	for _, table := range []string{"effect", "idempotency_claim"} {
		// The first row is the first complaint, if there is one.
		var result string
		require.NoError(run, db.QueryRowContext(run.Context(), "check table "+table).Scan(new(string), new(string), new(string), &result))
		require.Equal(run, "OK", result, "the server has damaged the table %s", table)
	}
}

// A queue sends events to a process, and those that it has not acked to the next one, as a broker does.
type queue struct {
	consumer Consumer
	window   chan struct{} // It has an element for each event that is not acked.

	mu      sync.Mutex
	process *killtest.Process
	unacked map[string]bool
}

func (q *queue) start(run *killtest.Run) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.process = run.Start(q.consumer, q.ack)
	for eventID := range q.unacked {
		q.process.Send(eventID)
	}
}

func (q *queue) send(eventID string) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.unacked[eventID] = true
	q.process.Send(eventID)
}

func (q *queue) ack(_, eventID string) {
	q.mu.Lock()
	defer q.mu.Unlock()
	delete(q.unacked, eventID)
	<-q.window
}

func (q *queue) isEmpty() (unacked any, isEmpty bool) {
	q.mu.Lock()
	defer q.mu.Unlock()
	return len(q.unacked), len(q.unacked) == 0
}

// Consumer reads event IDs from its input, and reports those that it acks.
type Consumer struct{ Database string }

// Serve implements [killtest.Service].
func (c Consumer) Serve(ctx context.Context, _ killtest.Random) error {
	db := killtest.Must(sql.Open("mysql", c.Database))
	db.SetMaxOpenConns(8)
	db.SetMaxIdleConns(8)
	store := killtest.Must(sqltest.NewStore(ctx, db, sqlstore.MySQL()))
	idem := killtest.Must(idempotency.New(store, idempotency.WithSubscriberID("shipping"), idempotency.WithLogger(watermill.NopLogger{})))
	handle := idem.Middleware(idempotency.Handler(func(ctx context.Context, tx *sql.Tx, msg *message.Message) ([]*message.Message, error) {
		_, err := tx.ExecContext(ctx, "insert into effect (name) values (?)", msg.UUID)
		return nil, err
	}))
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		go deliverUntilAcked(handle, lines.Text())
	}
	return errors.New("the test has ended without killing its consumer")
}

// deliverUntilAcked sends an event again after each nack, as a broker does. All events are healthy, so an error ends the process.
// A PoisonQueue would have made the event a dead letter.
func deliverUntilAcked(handle message.HandlerFunc, eventID string) {
	for {
		msg := message.NewMessage(eventID, nil)
		if _, err := handle(msg); err != nil {
			log.Fatalf("the healthy event %s has failed: %v", eventID, err)
		}
		select {
		case <-msg.Nacked():
		default:
			killtest.Report(acked, eventID)
			return
		}
	}
}
