package outboxtest

import (
	"database/sql"
	"encoding/json"
	"errors"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/internal/limits"
	"github.com/watermill-idempotency/idempotency/internal/tables/outboxes"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
	"github.com/watermill-idempotency/idempotency/operator"
	"github.com/watermill-idempotency/idempotency/outbox"
)

// runStuck runs the scenarios in which the status command has to say why messages are waiting.
func runStuck(t *testing.T, drivers dbtest.Drivers) {
	total := outbox.WithKey(nil)
	drivers.WithWAL().Run(t, dbtest.Scenarios{
		"Stuck/Rejected/total":      stuck(testStuckRejected, total),
		"Stuck/Rejected/keyed":      stuck(testStuckRejected, ByLetter),
		"Stuck/Hung/total":          stuck(testStuckHung, total),
		"Stuck/Hung/keyed":          stuck(testStuckHung, ByLetter),
		"Stuck/Corrupt/total":       stuck(testStuckCorrupt, total),
		"Stuck/Corrupt/keyed":       stuck(testStuckCorrupt, ByLetter),
		"Stuck/Backlog/total":       stuck(testStuckBacklog, total),
		"Stuck/Backlog/keyed":       stuck(testStuckBacklog, ByLetter),
		"Stuck/Restart":             stuck(testStuckRestart, total),
		"Stuck/WithoutTheTable":     stuck(testStuckWithoutTheTable, total),
		"Stuck/NamedOutboxesDiffer": stuck(testStuckNamed, total),
	})
	drivers.Only("PostgreSQL MySQL").Run(t, dbtest.Scenarios{"Stuck/InAnotherSchema": stuck(testStuckInAnotherSchema, total)})
}

// stuckService has a store and an outbox, in simulated time.
type stuckService struct {
	dbtest.Subject
	driver dbtest.Driver
	box    *Outbox
}

func stuck(scenario func(t *testing.T, s stuckService), key outbox.Option) func(t *testing.T, d dbtest.Driver) {
	return func(t *testing.T, d dbtest.Driver) {
		d.Simulate(t, func(t *testing.T) {
			s := d.OpenSmall(t, 4)
			scenario(t, stuckService{Subject: s, driver: d, box: Open(t, s.Pool, key, outbox.WithLogger(watermill.NopLogger{}))})
		})
	}
}

func (s stuckService) publishLongAgo(t *testing.T, uuids ...string) {
	t.Helper()
	Publish(t, s.Pool, s.box, uuids...)
	backdate(t, s.Pool)
}

func (s stuckService) status(t *testing.T, flags ...string) string {
	t.Helper()
	var out strings.Builder
	require.NoError(t, operator.Run(t.Context(), s.Store, append([]string{"status"}, flags...), nil, &out))
	return out.String()
}

// diagnosis is an outbox in the output of status --json.
type diagnosis struct {
	Name, Cause string
	Failure     *struct {
		Number          int64
		Topic, Error    string
		Since, LastSeen time.Time
	}
}

func (s stuckService) diagnose(t *testing.T) diagnosis {
	t.Helper()
	var status struct{ Outboxes []diagnosis }
	require.NoError(t, json.Unmarshal([]byte(s.status(t, "--json")), &status))
	return status.Outboxes[slices.IndexFunc(status.Outboxes, func(d diagnosis) bool { return d.Name == defaultTable })]
}

// awaitRows waits until the given number of saved errors contain text. It polls rarely, since every
// poll takes real time.
func (s stuckService) awaitRows(t *testing.T, count int, text string) {
	t.Helper()
	await.Value(t, count, func() int {
		<-time.After(time.Second)
		return dbtest.SelectInt(t, s.Pool, "select count(*) from idempotency_change where action = 'outbox-failure' and position like '%"+text+"%'")
	})
}

// Rejecting returns a broker that rejects every message with the given error.
func Rejecting(text string) *Broker {
	return &Broker{Refuse: func(*message.Message) error { return errors.New(text) }}
}

func testStuckRejected(t *testing.T, s stuckService) {
	s.publishLongAgo(t, "a1", "b1", "c1")
	first := Head(t, s, defaultTable).Number
	var isFixed atomic.Bool
	broker := NewBroker()
	broker.Refuse = func(*message.Message) error {
		if isFixed.Load() {
			return nil
		}
		return errors.New("no queue \x00\xff '\\ $1 {table} %s 🙂" + strings.Repeat("é", 1<<19) + " end")
	}
	Forward(t, s.box, broker)
	Forward(t, s.box, broker)

	await.True(t, func() bool { return s.diagnose(t).Cause == "failing" })
	failure := s.diagnose(t).Failure
	require.Equal(t, first, failure.Number)
	require.Equal(t, "labels", failure.Topic)
	require.Contains(t, failure.Error, "'\\ $1 {table} %s 🙂é")
	require.Contains(t, failure.Error, "é end")
	require.LessOrEqual(t, len(failure.Error), limits.MaxErrorText)

	require.True(t, Discard(t, s, defaultTable, first))
	require.NotContains(t, s.status(t), "message a1")
	s.awaitRows(t, 0, "message a1")
	await.True(t, func() bool { return strings.Contains(s.status(t), "message b1") })

	isFixed.Store(true)
	s.awaitRows(t, 0, "")
	AwaitEmpty(t, s.box)
	require.Equal(t, diagnosis{Name: defaultTable}, s.diagnose(t))
}

// The publisher takes a long time to give up, as Kafka's does.
func testStuckHung(t *testing.T, s stuckService) {
	s.publishLongAgo(t, "a1")
	results := make(chan error)
	defer close(results)
	broker := NewBroker()
	broker.Refuse = func(*message.Message) error { return <-results }
	Forward(t, s.box, broker)

	s.awaitRows(t, 1, "hasn''t returned")
	hung := s.diagnose(t)
	require.Equal(t, "hung", hung.Cause)
	require.Equal(t, "labels", hung.Failure.Topic)

	results <- errors.New("timed out \x00\xff")
	s.awaitRows(t, 1, "timed out ??")
	<-time.After(2 * outboxes.RefreshInterval)
	require.Equal(t, "failing", s.diagnose(t).Cause, "the next hang has hidden the error")
}

func testStuckCorrupt(t *testing.T, s stuckService) {
	s.publishLongAgo(t, "a1")
	column := "payload"
	if s.driver.Is("MySQL SQLite") {
		column = "envelope"
	}
	s.Exec(t, "update idempotency_outbox set "+column+" = 'x'")

	Forward(t, s.box, NewBroker())

	s.awaitRows(t, 1, "is corrupt")
	require.Equal(t, "corrupt", s.diagnose(t).Cause)
	require.Regexp(t, `(?s)Fix the message's row.*set-aside idempotency_outbox \d+`, s.status(t))
}

func testStuckBacklog(t *testing.T, s stuckService) {
	s.publishLongAgo(t, Numbered("a", 40)...)
	require.Equal(t, diagnosis{Name: defaultTable, Cause: "stopped"}, s.diagnose(t))
	broker := NewBroker()
	broker.Refuse = func(*message.Message) error {
		<-time.After(400 * time.Millisecond)
		return nil
	}

	Forward(t, s.box, broker)

	require.Equal(t, diagnosis{Name: defaultTable, Cause: "backlog"}, s.diagnose(t))
	s.awaitRows(t, 0, "")
}

func testStuckRestart(t *testing.T, s stuckService) {
	s.publishLongAgo(t, "a1")
	stop := Forward(t, s.box, Rejecting("first error"))
	s.awaitRows(t, 1, "first error")
	stop()

	s.Exec(t, "update idempotency_change set changed_at = '1999-02-03 04:05:06'")
	before := s.diagnose(t)
	require.Equal(t, "stopped", before.Cause)
	require.Contains(t, before.Failure.Error, "first error")

	stop = Forward(t, s.box, Rejecting("second error"))
	s.awaitRows(t, 1, "second error")
	after := s.diagnose(t)
	require.Equal(t, "failing", after.Cause)
	require.Equal(t, before.Failure.Since, after.Failure.Since)

	// An error that doesn't change is refreshed too.
	s.Exec(t, "update idempotency_change set changed_at = '1999-03-04 05:06:07'")
	await.True(t, func() bool { return s.diagnose(t).Cause == "failing" })
	require.Regexp(t, `last error +message [^\n]*second error\s+before that +message [^\n]*first error\n`, s.status(t))
	stop()
	s.awaitRows(t, 1, "")

	// This instance never sees a failure, but still cleans up.
	RequireForwarded(t, s.box, "a1")
	s.awaitRows(t, 0, "")
}

func testStuckWithoutTheTable(t *testing.T, s stuckService) {
	s.Exec(t, "alter table idempotency_change rename to away")
	s.publishLongAgo(t, "a1", "b1")
	var log logtest.Log
	broker := NewBroker()
	broker.Refuse = func(msg *message.Message) error {
		if msg.UUID == "a1" && len(log.With("can't save")) > 0 {
			return nil
		}
		return errors.New("no queue")
	}
	ForwardWith(t, s.box, broker, log.Logger())

	require.Equal(t, "a1", broker.Next(t).UUID)
	await.Value(t, 1, func() int { return Backlog(t, s.box) })
	require.Contains(t, s.status(t), "last error couldn't be looked up")

	s.Exec(t, "alter table away rename to idempotency_change")
	s.awaitRows(t, 1, "message b1")
	require.Len(t, log.With("can't save", "idempotency_change is missing"), 1)
}

func testStuckNamed(t *testing.T, s stuckService) {
	s.requireSeparateFailure(t, "idempotency_mail_outbox", outbox.WithName("mail"))
}

func testStuckInAnotherSchema(t *testing.T, s stuckService) {
	_, apart := s.driver.Apart(t)
	s.requireSeparateFailure(t, apart+"."+defaultTable, outbox.WithSchema(apart))

	// A schema with its own store keeps its errors, whatever the pool's default schema is.
	tenant := stuckService{Subject: s.driver.Open(t)}
	block(t, s.Pool, "tenant's error", outbox.WithSchema(tenant.Schema))
	tenant.awaitRows(t, 1, "tenant")
}

func (s stuckService) requireSeparateFailure(t *testing.T, name string, option outbox.Option) {
	t.Helper()
	block(t, s.Pool, "default error")
	block(t, s.Pool, "other error", option)
	s.awaitRows(t, 2, "error")

	for name, want := range map[string]string{defaultTable: "default error", name: "other error"} {
		failure, msg, err := Of(t, s).Failure(t.Context(), name)
		require.NoError(t, err)
		require.NotNil(t, msg)
		require.Contains(t, failure.Error, want)
	}
}

// block forwards a message to a broker that rejects it.
func block(t *testing.T, db *sql.DB, errorText string, opts ...outbox.Option) {
	t.Helper()
	box := Open(t, db, opts...)
	Publish(t, db, box, "a1")
	Forward(t, box, Rejecting(errorText))
}
