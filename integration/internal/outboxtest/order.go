package outboxtest

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/rewritetest"
	"github.com/watermill-idempotency/idempotency/outbox"
)

const (
	// lateKeys has an ordering key for each transaction that commits late in a round. Having several
	// lets one round cover as many of the forwarder's statements, since a backlog makes rounds slow.
	lateKeys = "abcde"

	// backlogKey is the ordering key of the backlog. With WithKey, the broker refuses its messages.
	backlogKey = "z"

	// maxPosition ends a test whose forwarder keeps running statements but forwards nothing.
	maxPosition = 200
)

// RunOrder checks the documented order of messages while transactions commit between the forwarder's
// statements. Random traffic rarely hits those gaps, so it holds the forwarder back before each
// statement in turn. It only counts the statements, so it doesn't depend on what they are.
func RunOrder(t *testing.T, drivers dbtest.Drivers) {
	// Each backlog is larger than what a forwarder reads at first, which is a batch of 100 messages,
	// or a page of 1,000 with WithKey. SQLite has one writer, so its transactions can't interleave.
	drivers.Only("PostgreSQL MySQL").Run(t, dbtest.Scenarios{
		"total/starting":         orderScenario{}.run,
		"total/running":          orderScenario{isRunning: true}.run,
		"total-backlog/starting": orderScenario{backlog: 110}.run,
		"keyed/starting":         orderScenario{isKeyed: true}.run,
		"keyed/running":          orderScenario{isKeyed: true, isRunning: true}.run,
		"keyed-backlog/starting": orderScenario{isKeyed: true, backlog: 1010}.run,
		"keyed-backlog/running":  orderScenario{isKeyed: true, backlog: 1010, isRunning: true}.run,
	})
}

// orderScenario plays rounds, each of which stores these messages for every late key, such as "a":
//
//	a-late1      in a transaction that stays open
//	             (the backlog, which all keys share)
//	a-other1     committed
//	a-late2      in the open transaction
//	a-other2     committed
//	a-successor  committed right after the open transaction, while the forwarder is held back
//
// A forwarder that combines what it saw before and after that commit can find a-late2 or a-successor
// without having found a-late1.
type orderScenario struct {
	isKeyed bool
	backlog int

	// isRunning starts the forwarder ahead of a-other1, so that it has already read past a-late1 and
	// the backlog. Otherwise, it starts after a-other2.
	isRunning bool
}

func (s orderScenario) run(t *testing.T, d dbtest.Driver) {
	d.Simulate(t, func(t *testing.T) {
		f := s.setUp(t, d)

		for position := 0; position < maxPosition; position += len(lateKeys) {
			r := &orderRound{orderFixture: f, broker: NewBroker(), mustFollow: map[string][]string{}}
			hadCaughtUp := r.play(t, position)

			// The first and last rounds show that the commits fell on both sides of the reads.
			wasSeenInTime := slices.Index(r.arrived, "a-late1") < slices.Index(r.arrived, "a-other1")
			if position == 0 {
				require.True(t, wasSeenInTime, "the forwarder wasn't held back")
			}
			if hadCaughtUp {
				require.False(t, wasSeenInTime, "the late transaction didn't commit late")
				return
			}
		}
		require.Fail(t, "the forwarder never caught up while transactions were open")
	})
}

// orderFixture is what the rounds of an [orderScenario] share.
type orderFixture struct {
	orderScenario

	db     *sql.DB
	writer *Outbox

	// forwarder has the same table, but a pool of its own whose statements have to pass gate.
	forwarder *Outbox
	gate      *statementGate
}

func (s orderScenario) setUp(t *testing.T, d dbtest.Driver) orderFixture {
	source, _ := d.EmptySource(t)
	db := dbtest.OpenDB(t, d.SQLName, source, len(lateKeys)+1)
	Hide(t, db)

	gate := &statementGate{}
	gatedDB := sql.OpenDB(rewritetest.Intercept(rewritetest.ConnectorFor(db.Driver(), source), gate.wait))
	t.Cleanup(func() { require.NoError(t, gatedDB.Close()) })

	key := outbox.WithKey(nil)
	if s.isKeyed {
		key = ByLetter
	}
	return orderFixture{orderScenario: s, db: db, writer: Open(t, db), forwarder: Open(t, gatedDB, key), gate: gate}
}

// orderRound is one round of an [orderScenario].
type orderRound struct {
	orderFixture

	broker *Broker

	// committed and arrived list UUIDs in the order of those events, without the blocked ones.
	committed []string
	arrived   []string

	// mustFollow lists for each UUID those that have to arrive before it, if they share its key.
	mustFollow map[string][]string
}

// orderTx is an open transaction and the UUIDs that it has stored, without the blocked ones.
type orderTx struct {
	*sql.Tx

	uuids []string
}

// play lets the forwarder run position statements, and then commits a late transaction before each
// of the next ones. It reports whether all the other messages had been forwarded before the first.
func (r *orderRound) play(t *testing.T, position int) (hadCaughtUp bool) {
	keys := strings.Split(lateKeys, "")

	// Going backward puts each commit's first message ahead of all that are visible by then.
	late := map[string]*orderTx{}
	for _, key := range slices.Backward(keys) {
		late[key] = r.begin(t)
		r.store(t, late[key], key+"-late1")
	}
	r.publish(t, Numbered(backlogKey, r.backlog)...)

	stop := r.startForwarder(t)
	r.publish(t, forEachLateKey("-other1")...)
	for _, key := range keys {
		r.store(t, late[key], key+"-late2")
	}
	r.publish(t, forEachLateKey("-other2")...)

	for range position {
		r.gate.passOne(t)
	}
	hadCaughtUp = len(r.arrived)+len(r.broker.Messages) >= len(r.committed)

	for _, key := range keys {
		r.commit(t, late[key])
		r.publish(t, key+"-successor")
		r.gate.passOne(t)
	}

	r.gate.open()
	r.requireOrder(t, fmt.Sprintf("the late commits began after %d statements", position))

	stop()
	dbtest.ExecuteAll(t, r.db, "delete from idempotency_outbox")
	return hadCaughtUp
}

// startForwarder returns with the gate closed.
func (r *orderRound) startForwarder(t *testing.T) (stop func()) {
	r.broker.Refuse = func(msg *message.Message) error {
		if r.isBlocked(msg.UUID) {
			return errors.New("no route")
		}
		return nil
	}

	publisher := r.forwarder.NewPublisher(t, r.broker, outbox.WithLogger(watermill.NopLogger{}))
	r.gate.close()

	// Start may record the outbox's owner, and those statements wait at the gate too.
	ctx, cancel := context.WithCancel(t.Context())
	var starting sync.WaitGroup
	starting.Go(func() { publisher.Start(ctx, nil) })
	stop = sync.OnceFunc(func() {
		cancel()
		starting.Wait()
		require.NoError(t, publisher.Shutdown())
	})
	t.Cleanup(stop)
	t.Cleanup(r.gate.open) // Otherwise, a failed test couldn't stop the forwarder.

	if r.isRunning {
		r.gate.open()
		r.publish(t, "probe")
		r.requireOrder(t, "no late transaction has committed")

		// Let the forwarder go idle, which takes only simulated time.
		<-time.After(time.Second)
		synctest.Wait()
		r.gate.close()
	}
	return stop
}

func (r *orderRound) publish(t *testing.T, uuids ...string) {
	tx := r.begin(t)
	r.store(t, tx, uuids...)
	r.commit(t, tx)
}

func (r *orderRound) begin(t *testing.T) *orderTx {
	tx, err := r.db.BeginTx(t.Context(), nil)
	require.NoError(t, err)
	return &orderTx{Tx: tx}
}

// store publishes messages in tx. As the manual promises, each has to follow the transaction's earlier
// messages, and all that have been committed by now.
func (r *orderRound) store(t *testing.T, tx *orderTx, uuids ...string) {
	var messages []*message.Message
	for _, uuid := range uuids {
		messages = append(messages, message.NewMessageWithContext(outbox.InTx(t.Context(), tx.Tx), uuid, nil))

		if !r.isBlocked(uuid) {
			r.mustFollow[uuid] = slices.Concat(r.committed, tx.uuids)
			tx.uuids = append(tx.uuids, uuid)
		}
	}
	require.NoError(t, r.writer.Publish("labels", messages...))
}

func (r *orderRound) commit(t *testing.T, tx *orderTx) {
	require.NoError(t, tx.Commit())
	r.committed = append(r.committed, tx.uuids...)
}

// requireOrder waits for all the committed messages, and fails if one overtakes another.
func (r *orderRound) requireOrder(t *testing.T, situation string) {
	for len(r.arrived) < len(r.committed) {
		uuid := r.broker.Next(t).UUID
		if slices.Contains(r.arrived, uuid) {
			continue // The outbox may repeat a message.
		}

		for _, earlier := range r.mustFollow[uuid] {
			hasOrder := !r.isKeyed || earlier[0] == uuid[0]
			if hasOrder && !slices.Contains(r.arrived, earlier) {
				require.FailNow(t, uuid+" has overtaken "+earlier, "%s; arrived before: %v", situation, r.arrived)
			}
		}
		r.arrived = append(r.arrived, uuid)
	}
}

func (s orderScenario) isBlocked(uuid string) bool {
	return s.isKeyed && strings.HasPrefix(uuid, backlogKey)
}

func forEachLateKey(suffix string) (uuids []string) {
	for key := range strings.SplitSeq(lateKeys, "") {
		uuids = append(uuids, key+suffix)
	}
	return uuids
}

// statementGate holds back a pool's statements in a simulation. The zero value is open.
type statementGate struct {
	// permits is nil while the gate is open.
	permits atomic.Pointer[chan struct{}]
}

func (g *statementGate) close() {
	permits := make(chan struct{})
	g.permits.Store(&permits)
}

func (g *statementGate) open() {
	if permits := g.permits.Swap(nil); permits != nil {
		close(*permits)
	}
}

// passOne lets one statement through the closed gate, and waits until the server has answered it.
func (g *statementGate) passOne(t *testing.T) {
	select {
	case *g.permits.Load() <- struct{}{}:
	case <-time.After(await.Patience):
		require.FailNow(t, "no statement has reached the gate")
	}
	synctest.Wait()
}

// wait is a [rewritetest.Interceptor].
func (g *statementGate) wait(_ context.Context, statement string) (string, error) {
	if permits := g.permits.Load(); permits != nil {
		<-*permits
	}
	return statement, nil
}
