// Package setup tests services that get their wiring from the middleware, NewPubSub and outbox.Open. It needs PostgreSQL, MariaDB,
// Kafka and RabbitMQ.
package setup_test

import (
	"database/sql"
	"encoding/json"
	"fmt"
	"io"
	"slices"
	"sync"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/brokers"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/killtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/operator"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

var (
	kinds = []string{"plain", "returning", "cqrs", "batch"}

	// Each handler is killed before its commit, and the returning one also before its message is published.
	traps = append(slices.Clone(kinds), "after the commit")
)

const (
	keys = 6

	// poisonedKey gets one good event in each wave, which has to wait for the poison event.
	poisonedKey = "poisoned"
)

func TestMain(m *testing.M) {
	killtest.ServeIfChild[service](killtest.Fail)
	m.Run()
}

// TestKillsAndRename takes two instances through duplicates, a poison event, kills and a deployment that renames a handler.
func TestKillsAndRename(t *testing.T) {
	t.Parallel()
	for broker := range brokers.PubSubs {
		t.Run(broker, func(t *testing.T) {
			t.Parallel()
			r := newRig(t, broker)

			r.fillBatches()
			r.sendPoisonAndDuplicates()
			r.killAtEachTrap()
			r.refuseRename()
			r.deployRename()
			r.retryParked()

			r.judge()
		})
	}
}

// rig has the instances of a [service], and the events that they've been sent.
type rig struct {
	*killtest.Run

	service   service
	broker    brokers.PubSub
	db        *sql.DB
	producer  message.Publisher
	instances [2]*killtest.Process

	sent    []*message.Message
	numbers map[string]int

	trapped  chan trapped
	refusals chan string

	// duplicates has the names of the handlers that have skipped an event.
	duplicates sync.Map
}

type trapped struct {
	point    string
	instance int
}

func newRig(t *testing.T, broker string) *rig {
	t.Helper()
	r := &rig{Run: killtest.Begin(t, 0), numbers: make(map[string]int), trapped: make(chan trapped, 100), refusals: make(chan string, 100)}

	source, _ := dbtest.PGX.EmptySource(t)
	r.db = r.Open("pgx", source)
	r.Exec(r.db, "create table trap (point text); create table gate ()")
	r.Exec(r.db, "create table effect (id bigserial, handler text, event_key text, number int, process int, tx bigint default txid_current())")

	prefix := killtest.NewName() + "."
	r.service = service{Broker: broker, Database: source + "&pool_max_conns=8", Prefix: prefix}
	r.broker = brokers.PubSubs[broker]
	r.broker.Prepare(t, prefix+"orders", prefix+"plain", prefix+"renamed", prefix+"returning")
	r.broker.Prepare(t, prefix+"labels", prefix+"cqrs")
	r.broker.Prepare(t, prefix+"counts", prefix+"batch")

	r.producer = killtest.Must(brokers.Keyed[broker].Publisher())
	t.Cleanup(func() { require.NoError(t, r.producer.Close()) })

	r.instances = [2]*killtest.Process{r.start(0, r.service), r.start(1, r.service)}
	r.awaitBothInstances()
	return r
}

// fillBatches blocks the batch handler until the broker has several events of each key for it.
func (r *rig) fillBatches() {
	gate := killtest.Must(r.db.BeginTx(r.Context(), nil))
	killtest.Must(gate.ExecContext(r.Context(), "lock table gate"))

	for n := range 8 * keys {
		r.send(fmt.Sprint(n%keys), event{})
	}
	r.AwaitQuery(r.db, len(r.sent), "select count(*) from effect where handler = 'returning'")
	r.AwaitTrue("an empty outbox", func() bool { return r.Count(r.db, "select count(*) from idempotency_outbox") == 0 })
	require.NoError(r, gate.Rollback())
	r.awaitHealthyKeys()

	const batchesThatRepeatAKey = "select count(*) from (select from effect where handler = 'batch' group by tx, event_key having count(*) > 1) b"
	require.Positive(r, r.Count(r.db, batchesThatRepeatAKey))
}

func (r *rig) sendPoisonAndDuplicates() {
	r.send(poisonedKey, event{IsPoison: true})
	r.sendWave()
	r.resend()

	// Two handlers each park the poison event and the one behind it.
	r.AwaitQuery(r.db, 4, "select count(*) from idempotency_parked")
	r.awaitHealthyKeys()
	for _, handler := range []string{"plain", "returning"} {
		r.awaitDuplicate(handler)
	}
}

func (r *rig) killAtEachTrap() {
	isSet := make(map[string]bool)
	for i, point := range traps {
		isSet[point] = true
		r.Exec(r.db, fmt.Sprintf("insert into trap values ('%s')", point))
		r.send(fmt.Sprint(i), event{Trap: point})
		r.sendWave()
	}

	for len(isSet) > 0 || len(r.trapped) > 0 {
		hit := await.Receive(r, r.trapped)
		r.Exec(r.db, fmt.Sprintf("delete from trap where point = '%s'", hit.point))
		delete(isSet, hit.point)

		r.instances[hit.instance].Kill()
		r.instances[hit.instance] = r.start(hit.instance, r.service)
		r.Logf("killed instance %d: %s", hit.instance, hit.point)
	}
	r.awaitBothInstances()
}

// refuseRename tries twice, since a first attempt that left a group or queue behind would let the second one through.
func (r *rig) refuseRename() {
	renamed := r.service
	renamed.IsRenamed = true

	for range 2 {
		instance := r.start(0, renamed)
		r.AwaitTrue("the startup", func() bool { return instance.Reports("refused")+instance.Reports("running") > 0 })
		require.Zero(r, instance.Reports("running"), "the renamed handler has started")

		refusal := await.Receive(r, r.refusals)
		require.Contains(r, refusal, r.service.Prefix+"plain")
		require.Contains(r, refusal, "WithSubscriberIDs")
		instance.Stop()
	}
}

func (r *rig) deployRename() {
	r.service.IsRenamed, r.service.KeepsID = true, true
	for i := range r.instances {
		r.sendWave()
		r.instances[i].Stop()
		r.instances[i] = r.start(i, r.service)
		r.awaitBothInstances()
	}

	// Since each key's last event follows its duplicates, they've all been handled once it has.
	r.resend()
	r.sendWave()
	r.awaitHealthyKeys()
	r.awaitDuplicate("renamed")
}

func (r *rig) retryParked() {
	require.Zero(r, r.Count(r.db, "select count(*) from effect where handler <> 'returning' and event_key = '"+poisonedKey+"'"))

	store := killtest.Must(sqlstore.New(r.Context(), r.db, sqlstore.PostgreSQL()))
	for _, handler := range []string{"plain", "batch"} {
		require.NoError(r, operator.Run(r.Context(), store, []string{"retry-all", "--yes", r.service.Prefix + handler}, nil, io.Discard))
	}
	r.AwaitQuery(r.db, len(kinds)*len(r.sent), "select count(distinct (handler, event_key, number)) from effect")
}

func (r *rig) judge() {
	for _, instance := range r.instances {
		instance.Stop()
	}

	for _, kind := range kinds {
		r.Judge(len(r.sent), "select event_key, number from effect where handler = '"+kind+"' order by id", r.db)
		require.Greater(r, r.Count(r.db, "select count(distinct process) from effect where handler = '"+kind+"'"), 1, kind)
	}
	require.Equal(r, len(r.numbers), r.Count(r.db, "select count(distinct event_key) from effect"))
	require.Zero(r, r.Count(r.db, "select count(*) from idempotency_parked"))
	require.False(r, r.broker.Exists(r.T, r.service.Prefix+"orders", r.service.Prefix+"renamed"))
}

func (r *rig) start(instance int, s service) *killtest.Process {
	return r.Start(s, func(word, text string) {
		switch word {
		case "trapped":
			r.trapped <- trapped{point: text, instance: instance}
		case "refused":
			r.refusals <- text
		case "duplicate":
			r.duplicates.Store(text, true)
		}
	})
}

// sendWave sends a few new events for each key.
func (r *rig) sendWave() {
	r.send(poisonedKey, event{})
	for range 4 * keys {
		r.send(fmt.Sprint(r.Random.IntN(keys)), event{})
	}
	for key := range keys {
		r.send(fmt.Sprint(key), event{})
	}
}

func (r *rig) send(key string, e event) {
	r.numbers[key]++
	e.Number = r.numbers[key]

	msg := message.NewMessage(watermill.NewUUID(), killtest.Must(json.Marshal(e)))
	msg.Metadata.Set(idempotency.EventIDMetadata, fmt.Sprint(key, "/", e.Number))
	msg.Metadata.Set(brokers.KeyMetadata, key)
	r.sent = append(r.sent, msg)
	require.NoError(r, r.producer.Publish(r.service.Prefix+"orders", msg))
}

// resend sends every event again.
func (r *rig) resend() {
	require.NoError(r, r.producer.Publish(r.service.Prefix+"orders", r.sent...))
}

func (r *rig) awaitBothInstances() {
	for _, instance := range r.instances {
		r.AwaitTrue("the startup", func() bool { return instance.Reports("running") > 0 })
	}
	r.broker.AwaitConsumers(r.T, r.service.Prefix+"orders", r.service.Prefix+"plain", len(r.instances))
}

func (r *rig) awaitHealthyKeys() {
	events := len(r.sent) - r.numbers[poisonedKey]
	r.AwaitQuery(r.db, len(kinds)*events, "select count(distinct (handler, event_key, number)) from effect where event_key <> '"+poisonedKey+"'")
}

func (r *rig) awaitDuplicate(handler string) {
	r.AwaitTrue("a duplicate for "+handler, func() bool {
		_, ok := r.duplicates.Load(handler)
		return ok
	})
}
