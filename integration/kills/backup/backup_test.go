// Package backup_test kills outbox forwarders while pg_dump keeps PostgreSQL from removing the
// messages they have deleted. It checks that no message is lost or reordered. With ten kills,
// 110,000 messages pass through:
//
//	go test ./integration/kills/backup -v -kills=10
package backup_test

import (
	"bytes"
	"context"
	"database/sql"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	_ "github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/watermill-idempotency/idempotency/integration/internal/availabilitytest"
	"github.com/watermill-idempotency/idempotency/integration/internal/killtest"
	"github.com/watermill-idempotency/idempotency/outbox"
)

const (
	// Each writer publishes under its own ordering key, one transaction after another.
	writers = 20

	messagesPerTransaction = 10
	messagesPerKill        = 10_000
	messagesPerBurst       = 5000

	// maxKills limits the test's length, since each kill can stall the outbox until a lease expires.
	maxKills = 10
)

func TestMain(m *testing.M) {
	killtest.ServeIfChild[forwarder](killtest.Fail)
	os.Exit(m.Run())
}

func TestOutboxDuringPgDump(t *testing.T) {
	t.Parallel()
	for name, isKeyed := range map[string]bool{"plain": false, "keyed": true} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			run := killtest.Begin(t, 2)
			s := newShop(run)
			fleet := run.StartFleet(2, forwarder{URL: s.url, BrokerFile: s.brokerFile, IsKeyed: isKeyed}, nil)
			finishDump := s.startDump()

			rateAtStart := s.measureBurst()
			for range min(run.Kills, maxKills) {
				killAt := s.countArrivals() + messagesPerKill/4
				var group errgroup.Group
				for writer := range writers {
					group.Go(func() error { return s.write(writer) })
				}

				run.AwaitCount("messages before a kill", killAt, s.countArrivals)
				fleet.ReplaceAny()
				require.NoError(t, group.Wait())
			}
			rateAtEnd := s.measureBurst()
			finishDump()

			messages, duplicates := s.requireAllInOrder()
			t.Logf("%d messages and %d duplicates; %.0f messages/s at the start and %.0f at the end",
				messages, duplicates, rateAtStart, rateAtEnd)
		})
	}
}

// forwarder is an instance that only forwards messages.
type forwarder struct {
	URL        string
	BrokerFile string
	IsKeyed    bool
}

// Serve implements [killtest.Service].
func (f forwarder) Serve(ctx context.Context, _ killtest.Random) error {
	var opts []outbox.Option
	if f.IsKeyed {
		opts = append(opts, outbox.WithKey(func(topic string, _ *message.Message) string { return topic }))
	}

	db := killtest.Must(sql.Open("pgx", f.URL))
	file := killtest.Must(os.OpenFile(f.BrokerFile, os.O_APPEND|os.O_WRONLY, 0))
	publisher := killtest.Must(outbox.NewPublisher(ctx, db, fileBroker{file}, opts...))
	publisher.Start(ctx, nil)

	<-ctx.Done()
	return publisher.Shutdown()
}

// fileBroker appends each message to a file that all the processes share, which puts their messages
// in a single order. A line's length divides the page size, so a kill can't leave half of one.
type fileBroker struct{ *os.File }

const lineLength = 32

// Publish implements [message.Publisher].
func (b fileBroker) Publish(topic string, messages ...*message.Message) error {
	for _, msg := range messages {
		if _, err := fmt.Fprintf(b, "%3s %7s %19d\n", topic, msg.UUID, time.Now().UnixNano()); err != nil {
			return err
		}
	}
	return nil
}

// arrival is a line in the broker's file.
type arrival struct {
	writer   int
	number   int
	unixNano int64
}

// shop stores messages, and checks what reaches the broker.
type shop struct {
	run        *killtest.Run
	url        string
	brokerFile string
	db         *sql.DB
	box        *outbox.Outbox

	// stored counts each writer's messages.
	stored [writers]int
}

func newShop(run *killtest.Run) *shop {
	server := availabilitytest.NewServer(run.T, "127.0.0.1")
	s := &shop{run: run, url: server.URL(), brokerFile: filepath.Join(run.TempDir(), "broker")}
	require.NoError(run, os.WriteFile(s.brokerFile, nil, 0o600))

	s.db = killtest.Must(sql.Open("pgx", s.url))
	s.db.SetMaxIdleConns(writers)
	run.Cleanup(func() { require.NoError(run, s.db.Close()) })

	require.NoError(run, outbox.Migrate(run.Context(), s.db))
	s.box = killtest.Must(outbox.New(run.Context(), s.db))
	return s
}

// startDump starts pg_dump, which blocks until finish reads its output.
func (s *shop) startDump() (finish func()) {
	ctx := s.run.Context()
	killtest.Must(s.db.ExecContext(ctx, "create table ballast as select repeat('x', 5000000)"))

	dump := exec.CommandContext(ctx, "pg_dump", s.url)
	output := killtest.Must(dump.StdoutPipe())
	require.NoError(s.run, dump.Start())

	hasSnapshot := func() (exists bool) {
		const query = `select count(backend_xmin) > 0 from pg_stat_activity
			where application_name = 'pg_dump' and query like 'COPY%'`
		require.NoError(s.run, s.db.QueryRowContext(ctx, query).Scan(&exists))
		return exists
	}
	s.run.AwaitTrue("pg_dump's snapshot", hasSnapshot)

	return func() {
		require.True(s.run, hasSnapshot(), "pg_dump finished too early")
		killtest.Must(io.Copy(io.Discard, output))
		require.NoError(s.run, dump.Wait())
	}
}

// write publishes one writer's share of messagesPerKill. Some of its transactions stay open for
// several polls, so they commit behind messages that have already been forwarded.
func (s *shop) write(writer int) error {
	for i := range messagesPerKill / writers / messagesPerTransaction {
		tx, err := s.db.BeginTx(s.run.Context(), nil)
		if err != nil {
			return err
		}
		if err := s.store(tx, writer, messagesPerTransaction); err != nil {
			return err
		}

		if i%writers == writer {
			<-time.After(time.Second)
		}
		if err := tx.Commit(); err != nil {
			return err
		}
	}
	return nil
}

func (s *shop) store(tx *sql.Tx, writer, count int) error {
	ctx := outbox.InTx(s.run.Context(), tx)
	messages := make([]*message.Message, count)
	for i := range messages {
		s.stored[writer]++
		messages[i] = message.NewMessageWithContext(ctx, fmt.Sprint(s.stored[writer]), bytes.Repeat([]byte("x"), 200))
	}
	return s.box.Publish(fmt.Sprint(writer), messages...)
}

// measureBurst commits a backlog at once, and returns how many messages per second are forwarded.
func (s *shop) measureBurst() float64 {
	s.awaitEmpty()
	before := s.countArrivals()

	tx := killtest.Must(s.db.BeginTx(s.run.Context(), nil))
	for writer := range writers {
		require.NoError(s.run, s.store(tx, writer, messagesPerBurst/writers))
	}
	require.NoError(s.run, tx.Commit())
	s.run.AwaitCount("the burst", before+messagesPerBurst, s.countArrivals)
	s.awaitEmpty()

	burst := s.arrivals()[before:]
	elapsed := time.Duration(burst[len(burst)-1].unixNano - burst[0].unixNano)
	return messagesPerBurst / elapsed.Seconds()
}

func (s *shop) awaitEmpty() {
	s.run.Await("an empty outbox", func() (any, bool) {
		waiting, _, err := s.box.Backlog(s.run.Context())
		require.NoError(s.run, err)
		return waiting, waiting == 0
	})
}

func (s *shop) countArrivals() int {
	return int(killtest.Must(os.Stat(s.brokerFile)).Size() / lineLength)
}

func (s *shop) arrivals() []arrival {
	var all []arrival
	for line := range strings.Lines(string(killtest.Must(os.ReadFile(s.brokerFile)))) {
		var a arrival
		killtest.Must(fmt.Sscan(line, &a.writer, &a.number, &a.unixNano))
		all = append(all, a)
	}
	return all
}

// requireAllInOrder checks that every message has arrived, and none before its predecessor.
func (s *shop) requireAllInOrder() (messages, duplicates int) {
	var latest [writers]int
	for _, a := range s.arrivals() {
		if a.number <= latest[a.writer] {
			duplicates++
			continue
		}

		require.Equal(s.run, latest[a.writer]+1, a.number, "writer %d's messages are out of order", a.writer)
		latest[a.writer] = a.number
		messages++
	}

	require.Equal(s.run, s.stored, latest, "messages were lost")
	return messages, duplicates
}
