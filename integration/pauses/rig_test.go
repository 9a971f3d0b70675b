package pauses_test

import (
	"context"
	"database/sql"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/killtest"
	pausetable "github.com/watermill-idempotency/idempotency/internal/tables/pauses"
	"github.com/watermill-idempotency/idempotency/internal/tables/stores"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
	"github.com/watermill-idempotency/idempotency/postgres"
)

// burst bounds the orders between two switches, so that a slow machine can catch up.
const burst = 100

// A rig has the instances of a service, and is their producer and their operator.
type rig struct {
	*killtest.Run
	service   service
	db        *sql.DB
	store     *postgres.Store
	publisher message.Publisher
	instances []*killtest.Process
	isPaused  bool
	// toStop has the times that instances took to stop in a deployment.
	toStop []time.Duration

	// sending keeps the events in the order of their numbers, and sent counts them by topic.
	sending sync.Mutex
	sent    map[string]int
	// sinceSwitch counts the orders of flow since the last pause or resume.
	sinceSwitch atomic.Int64

	mu sync.Mutex
	// reports has the texts of all instances by their word.
	reports map[string][]string
}

func setup(t *testing.T, s service) *rig {
	t.Helper()
	r := &rig{Run: killtest.Begin(t, 0), sent: map[string]int{}, reports: map[string][]string{}}
	r.Poll = 200 * time.Millisecond
	if s.Kind != onGoChannel {
		servers.Address(t, servers.Server(s.Kind))
	}
	s.Name, s.Database, s.IsImpatient = killtest.NewName(), pgtest.URL(t)+"&search_path="+pgtest.Schema(t), *pauses == 0
	pool := pgtest.Open(t, killtest.Must(pgxpool.ParseConfig(s.Database+"&pool_max_conns=1")))
	r.service, r.store, r.db = s, killtest.Must(postgres.Open(t.Context(), pool)), stdlib.OpenDBFromPool(pool)
	r.Exec(r.db, "create table effect (id bigserial, handler text, event_key text, number int, at timestamptz default clock_timestamp())")
	r.Exec(r.db, "create table call (operation text)")
	s.create(t, s.topic(orders), s.topic(labels))
	if s.Kind != onGoChannel {
		r.publisher = s.publisher()
		t.Cleanup(func() { require.NoError(t, r.publisher.Close()) })
	}
	t.Cleanup(r.logErrors)
	return r
}

// start adds an instance. If the handler is paused, the instance must say so.
func (r *rig) start() *killtest.Process {
	p := r.Start(r.service, func(word, text string) {
		r.mu.Lock()
		defer r.mu.Unlock()
		r.reports[word] = append(r.reports[word], text)
	})
	r.instances = append(r.instances, p)
	r.AwaitTrue("the start", func() bool { return p.Reports("running") > 0 && (!r.isPaused || p.Reports("paused") > 0) })
	return p
}

// kill kills all instances, because the test cannot see which of them has the events.
func (r *rig) kill() {
	old := r.instances
	r.instances = nil
	for _, p := range old {
		p.Kill()
	}
	// A kill may take the answer of a call, which is then repeated.
	r.judgeCalls()
	r.Exec(r.db, "delete from call")
	for range old {
		r.start()
	}
}

// deploy starts each new instance before it stops an old one. A router that is slow to close logs an error.
func (r *rig) deploy() {
	for _, old := range slices.Clone(r.instances) {
		r.start()
		r.instances = r.instances[1:]
		began := time.Now()
		old.Stop()
		r.toStop = append(r.toStop, time.Since(began))
	}
}

// pause returns when the handler has stopped, and every instance has noticed.
func (r *rig) pause() {
	r.awaitAll("paused", func() { require.NoError(r, r.pauses().Pause(r.Context(), orders)) })
	r.isPaused = true
	r.sinceSwitch.Store(0)
}

func (r *rig) resume() {
	r.awaitAll("resumed", func() { require.NoError(r, r.pauses().Resume(r.Context(), orders)) })
	r.isPaused = false
	r.sinceSwitch.Store(0)
}

func (r *rig) pauses() (table *pausetable.Table) {
	require.NoError(r, r.store.VisitTables(r.Context(), "", func(_ context.Context, db stores.Database) error {
		table = db.Pauses
		return nil
	}))
	return table
}

// awaitAll calls cause, and waits until each instance has reported the word once more.
func (r *rig) awaitAll(word string, cause func()) {
	before := map[*killtest.Process]int{}
	for _, p := range r.instances {
		before[p] = p.Reports(word)
	}
	cause()
	for _, p := range r.instances {
		r.AwaitTrue("the report "+word, func() bool { return p.Reports(word) > before[p] })
	}
}

// send publishes the next event of a topic. Half of all orders have one ordering key, a quarter have the next, and so on.
func (r *rig) send(topic, payload string) {
	r.sending.Lock()
	defer r.sending.Unlock()
	r.sent[topic]++
	key := 0
	for r.Random.IntN(2) == 0 {
		key++
	}
	id := fmt.Sprintf("%s-%d/%d", topic, key, r.sent[topic])
	if r.publisher == nil {
		r.instances[0].Send(topic + " " + id + " " + payload)
	} else if err := r.publisher.Publish(r.service.topic(topic), newEvent(id, payload)); err != nil {
		r.Error(err)
	}
}

func (r *rig) sendMany(n int) {
	for range n {
		r.send(orders, "quick")
	}
}

// sendSlow returns when the handler has begun a slow event.
func (r *rig) sendSlow() {
	before := len(r.reported(slow))
	r.send(orders, slow)
	r.Await("the slow event", func() (any, bool) { return r.effects(orders), len(r.reported(slow)) > before })
}

// flow sends about 20 orders a second. The neighbor gets events of its own, so that it has work during a pause.
func (r *rig) flow() (stop func()) {
	return r.Repeat(func(ctx context.Context, random killtest.Random) {
		if random.IntN(5) == 0 {
			r.send(labels, "quick")
		} else if r.sinceSwitch.Add(1) <= burst {
			r.send(orders, "quick")
		}
		random.Sleep(ctx, 80*time.Millisecond)
	})
}

func (r *rig) effects(handler string) int {
	return r.Count(r.db, "select count(*) from effect where handler = '"+handler+"'")
}

func (r *rig) awaitEffects(handler string, n int) {
	r.AwaitCount("effects of "+handler, n, func() int { return r.effects(handler) })
}

// judge waits for all events, stops the service and checks its rows.
func (r *rig) judge(isOrdered bool) {
	want := map[string]int{orders: r.sent[orders], labels: r.sent[orders] + r.sent[labels]}
	for handler, n := range want {
		r.awaitEffects(handler, n)
	}
	for _, p := range r.instances {
		p.Stop()
	}
	for handler, n := range want {
		columns := "event_key, number"
		if !isOrdered || handler == labels {
			columns = "event_key || '/' || number, 0"
		}
		r.Judge(n, "select "+columns+" from effect where handler = '"+handler+"' order by id", r.db)
	}
	r.judgeCalls()
	require.Empty(r, r.reported("dead"))
}

func (r *rig) judgeCalls() {
	require.Zero(r, r.Count(r.db, "select count(*) - count(distinct operation) from call"), "repeated calls")
}

// reported returns the texts of a word that contain all of the parts.
func (r *rig) reported(word string, parts ...string) []string {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.DeleteFunc(slices.Clone(r.reports[word]), func(text string) bool {
		return slices.ContainsFunc(parts, func(part string) bool { return !strings.Contains(text, part) })
	})
}

// expected finds the errors that the tests cause with their failures, their uneven keys and their schemas.
var expected = regexp.MustCompile(errPaper.Error() + "|unrelated events may wait behind|has claims only in another schema")

func (r *rig) errors(log string) []string {
	return slices.DeleteFunc(r.reported(log, "level=ERROR"), expected.MatchString)
}

var essentials = regexp.MustCompile(`(msg|error)=("(\\.|[^"])*"|\S*)`)

func (r *rig) logErrors() {
	counts := map[string]int{}
	for _, log := range []string{"library", "router", "adapter"} {
		for _, line := range r.errors(log) {
			counts[log+": "+strings.Join(essentials.FindAllString(line, -1), " ")]++
		}
	}
	for _, line := range slices.Sorted(maps.Keys(counts)) {
		r.Logf("%d × %s", counts[line], line)
	}
	if counts := r.reported("deliveries"); len(counts) > 0 {
		r.Log("highest delivery count:", slices.MaxFunc(counts, func(a, b string) int {
			return killtest.Must(strconv.Atoi(a)) - killtest.Must(strconv.Atoi(b))
		}))
	}
}
