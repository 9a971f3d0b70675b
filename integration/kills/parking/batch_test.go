package parking_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"hash/crc32"
	"maps"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/killtest"
	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
	"github.com/watermill-idempotency/idempotency/parking"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

const (
	// A batch has one event of each key, so it needs many keys.
	batchKeys, batchBacklog = 500, 400

	// mostAtOnce keeps publishing short, so that the test does not miss the instances at work.
	mostAtOnce = 100

	// longestCall slows the instances, so that the backlog lasts and kills hit batches.
	longestCall = 100 * time.Millisecond

	// The handler reports these words for batches of several events.
	entered, left = "entered", "left"
)

func TestBatches(t *testing.T) {
	t.Parallel()
	onAllServers(t, consumer{AtOnce: 32, TakesBatches: true}, testBatches)
}

func testBatches(run *killtest.Run, c consumer) {
	// One broker is enough for WithStatementRollback, and the other keeps covering the default.
	c.SwallowsRejections = c.Driver == "pgx" && c.Broker == "kafka"

	s := newBatchScene(run, &c, batchKeys)
	// Even a short run needs both kinds of bad events, and enough others to outweigh the batches that those break.
	for s.events[flaky] == 0 || s.events[hopeless] == 0 || s.events[healthy] < 3*batchBacklog {
		s.publish(mostAtOnce)
	}
	// Stopped keys hold their events until their leases expire, so those are not a part of the backlog.
	s.refill = func() { s.publish(min(s.now.effects+s.now.parked+batchBacklog-s.events[healthy], mostAtOnce)) }
	fleet := run.StartFleet(2, c, nil)

	s.disturb(fleet)
	effects := s.awaitEnd()

	require.Greater(run, s.judge(fleet, effects), effects/2, "most events ran alone, so this proves little")
	if c.SwallowsRejections {
		require.Equal(run, effects, run.Count(s.db, "select count(*) from effect where survived_rejection"), "effects that survived a rejected statement")
	}
}

// batchScene is the producer and the person on call.
type batchScene struct {
	*killtest.Run
	db          *sql.DB
	table       *parking.Table
	crash       func() error
	publishNext func(key int) (eventID string, hasRepeated bool)
	// refill keeps the instances busy while the test waits for a batch.
	refill func()

	// mu guards these two fields while events are published.
	mu         sync.Mutex
	events     map[fate]int
	duplicates int

	// stuck has the IDs of all events that have waited for a person.
	stuck map[string]bool
	now   progress
}

// newBatchScene starts a database, and gives its address to c.
func newBatchScene(run *killtest.Run, c *consumer, keys int) *batchScene {
	s := &batchScene{Run: run, publishNext: producer(run, *c, keys), refill: func() {}, events: make(map[fate]int), stuck: make(map[string]bool)}
	c.Address, s.crash = startDatabase(run.T, c.Driver)
	s.db = run.Open(c.Driver, c.Address)
	run.Exec(s.db, "create table effect (id serial primary key, event_key int, number int, batch_size int, seen int, survived_rejection boolean)")
	run.Exec(s.db, "create index by_event on effect (event_key, number)")
	run.Exec(s.db, "create table counter (id int primary key, events int)")
	run.Exec(s.db, "insert into counter values (0, 0), (1, 0), (2, 0), (3, 0), (4, 0)")
	s.table = killtest.Must(parking.TableOf(killtest.Must(sqlstore.Open(run.Context(), s.db, dialects[c.Driver], sqlstore.ForOperators()))))
	return s
}

// disturb crashes the database before every 10th kill. It goes on until enough kills have hit a batch.
func (s *batchScene) disturb(fleet *killtest.Fleet) {
	var kills, hits, crashes int
	for ; kills < s.Kills || 4*hits < s.Kills; kills++ {
		require.Less(s, kills, 20+2*s.Kills, "the kills miss the batches")
		if kills%10 == 0 {
			s.awaitBatch(fleet)
			require.NoError(s, s.crash())
			crashes++
		}
		i := s.awaitBatch(fleet)
		victim := fleet.Processes[i]
		fleet.Replace(i)
		if victim.Reports(entered) > victim.Reports(left) {
			hits++
		}
	}
	s.Logf("%d kills, %d in the handler of a batch; %d crashes of the database", kills, hits, crashes)
}

func (s *batchScene) awaitEnd() (effects int) {
	effects = s.events[healthy] + s.events[flaky]
	s.Await("the last events", func() (any, bool) {
		err := s.look()
		return fmt.Sprint(s.now, err), err == nil && s.now.effects >= effects && s.now.parked == 0 && len(s.stuck) == s.events[hopeless]
	})
	return effects
}

// judge stops the instances, and returns how many of the effects come from batches.
func (s *batchScene) judge(fleet *killtest.Fleet, effects int) (inBatches int) {
	for _, instance := range fleet.Processes {
		instance.Stop()
	}

	inBatches = s.Count(s.db, "select count(*) from effect where batch_size > 1")
	batches := s.Count(s.db, "select coalesce(round(sum(1e0 / batch_size)), 0) from effect where batch_size > 1")
	s.Logf("events %v, %d duplicates; %d%% of the effects in batches of %.1f",
		s.events, s.duplicates, 100*inBatches/effects, float64(inBatches)/float64(batches))
	s.Judge(effects, "select event_key, number from effect order by id", s.db)
	require.Zero(s, s.Count(s.db, "select count(*) from counter c where events <> (select count(*) from effect where event_key % 5 = c.id)"), "wrong counters")
	return inBatches
}

// awaitBatch waits for some progress, and returns an instance whose handler has a batch. A random pause follows, so that faults
// also meet commits and acks.
func (s *batchScene) awaitBatch(fleet *killtest.Fleet) (instance int) {
	goal := s.now.effects + effectsAKill
	s.Await("a batch", func() (any, bool) {
		err := s.look()
		s.refill()
		instance = -1
		for i, p := range fleet.Processes {
			if p.Reports(entered) > p.Reports(left) {
				instance = i
			}
		}
		return fmt.Sprint(s.now, err), err == nil && s.now.effects >= goal && instance >= 0
	})
	s.Random.Sleep(s.Context(), longestCall/2)
	return instance
}

// publish sends n events at once, because a producer that waits for each is slower than the instances.
func (s *batchScene) publish(n int) {
	var sending sync.WaitGroup
	for range n {
		sending.Go(func() { s.publishOne(s.Random.IntN(batchKeys)) })
	}
	sending.Wait()
}

func (s *batchScene) publishOne(key int) fate {
	eventID, hasRepeated := s.publishNext(key)
	s.mu.Lock()
	defer s.mu.Unlock()
	s.events[fateOf(eventID)]++
	if hasRepeated {
		s.duplicates++
	}
	return fateOf(eventID)
}

// look reads the progress, and discards the events that wait for a person so that their keys go on.
func (s *batchScene) look() error {
	var id int64
	var eventID, cause string
	for {
		err := s.db.QueryRowContext(s.Context(), "select id, event_id, error from idempotency_parked where state = 'stuck' limit 1").Scan(&id, &eventID, &cause)
		if errors.Is(err, sql.ErrNoRows) {
			return s.now.read(s.Run, s.db)
		} else if err != nil {
			return err
		}
		require.Equal(s, hopeless, fateOf(eventID), "event %s waits for a person: %s", eventID, cause)
		var later int
		if err := s.db.QueryRowContext(s.Context(), "select count(*) from effect where event_key = "+strings.Replace(eventID, "/", " and number > ", 1)).Scan(&later); err != nil {
			return err
		}
		require.Zero(s, later, "events have overtaken %s, which waits for a person", eventID)
		s.stuck[eventID] = true
		if _, err := s.table.Discard(s.Context(), id); err != nil {
			return err
		}
	}
}

// A fate follows from the event ID, so the test and all instances agree on it.
type fate string

const (
	healthy  fate = "healthy"
	flaky    fate = "flaky"
	hopeless fate = "hopeless"
)

func fateOf(eventID string) fate {
	switch crc32.ChecksumIEEE([]byte(eventID)) % 499 {
	case 0:
		return hopeless
	case 1:
		return flaky
	}
	return healthy
}

// failure lets a flaky event fail by chance, because each kill would reset a count, until the event had no retry left.
func (f fate) failure(random killtest.Random) error {
	switch {
	case f == hopeless:
		return idempotency.Permanent(errors.New("no such customer"))
	case f == flaky && random.IntN(4) > 0:
		return errors.New("out of paper")
	}
	return nil
}

// noteBatch returns a handler that writes a row for each event and adds to counters. Bad events fail after these writes.
func (c consumer) noteBatch(exec execFunc, random killtest.Random) func(msgs []*message.Message) error {
	return func(msgs []*message.Message) (failure error) {
		if len(msgs) > 1 {
			killtest.Report(entered, "")
			defer killtest.Report(left, "")
		}
		ctx, rows, counts := msgs[0].Context(), make([]string, len(msgs)), make(map[int]int)
		for i, msg := range msgs {
			key, number, _ := strings.Cut(msg.UUID, "/")
			rows[i] = fmt.Sprintf("(%s, %s, %d)", key, number, len(msgs))
			counts[killtest.Must(strconv.Atoi(key))%5]++
			failure = errors.Join(failure, fateOf(msg.UUID).failure(random))
		}
		if err := exec(ctx, "insert into effect (event_key, number, batch_size) values "+strings.Join(rows, ", ")); err != nil {
			return err
		}
		if c.SwallowsRejections {
			if err := swallowRejection(ctx, exec, rows); err != nil {
				return err
			}
		}
		random.Sleep(ctx, longestCall)
		// Transactions that lock the counters in one order cannot deadlock.
		for _, id := range slices.Sorted(maps.Keys(counts)) {
			if err := exec(ctx, fmt.Sprintf("update counter set events = events + %d where id = %d", counts[id], id)); err != nil {
				return err
			}
		}
		return failure
	}
}

// swallowRejection inserts a batch's rows again and swallows the unique violation. It then marks the rows, so the test can tell that
// the rejection happened in the transaction that committed.
func swallowRejection(ctx context.Context, exec execFunc, rows []string) error {
	const uniqueViolation = "23505"
	inBatch := "(event_key, number, batch_size) in (" + strings.Join(rows, ", ") + ")"

	if err := exec(ctx, "insert into effect select * from effect where "+inBatch); sqlstate.Of(err) != uniqueViolation {
		return err
	}
	return exec(ctx, "update effect set survived_rejection = true where "+inBatch)
}
