package finaltest

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/operator"
	"github.com/watermill-idempotency/idempotency/shards"
)

const (
	longAgo     = "2001-01-01T00:00:00Z"
	forgetFlood = "forget ship --final-failures --since " + longAgo
	listFlood   = "changes ship --final-failures --since " + longAgo
)

var errRejected = idempotency.Permanent(errors.New("carrier: 422"))

type store interface {
	idempotency.Store
	operator.Store
}

// flood is a handler whose events fail as the test says, and the CLI for its store.
type flood struct {
	t     *testing.T
	store operator.Store
	idem  *idempotency.Middleware
}

// openStore returns the store that d stands for.
func openStore(t *testing.T, d dbtest.Driver, db dbtest.Subject) store {
	t.Helper()
	if d == dbtest.PGXPool {
		return db.OpenPgxStore(t, pgtest.Config(t, 4))
	}
	return db.Store
}

func newFlood(t *testing.T, store store) flood {
	t.Helper()
	idem, err := idempotency.New(store,
		idempotency.WithSubscriberID("ship"), idempotency.WithRetries(0), idempotency.WithLogger(watermill.NopLogger{}))
	require.NoError(t, err)
	return flood{t: t, store: operator.WithLogger(store, watermill.NopLogger{}), idem: idem}
}

// deliver has the handler return result for each event, and returns how many weren't duplicates.
func (f flood) deliver(result error, eventIDs ...string) (runs int) {
	f.t.Helper()
	handle := f.idem.Middleware(func(msg *message.Message) ([]*message.Message, error) {
		runs++
		return nil, errors.Join(idempotency.OnFinalFailure(msg.Context(), func(context.Context, error) error { return nil }), result)
	})

	// SQLite's times can't tell apart what happens within one millisecond.
	time.Sleep(time.Millisecond) //nolint:forbidigo // Only the clock has to move.
	for _, eventID := range eventIDs {
		require.NoError(f.t, dbtest.ErrorOf(handle(message.NewMessage(eventID, nil))))
	}
	return runs
}

// fail returns once the failures are in the audit log, which can take longer than the deliveries.
func (f flood) fail(cause error, eventIDs ...string) {
	f.t.Helper()
	count := func() int { return strings.Count(f.run("changes ship"), "final-failure") }
	before, _ := f.try("changes ship", nil)

	runs := f.deliver(cause, eventIDs...)

	await.Value(f.t, strings.Count(before, "final-failure")+runs, count)
}

func (f flood) run(line string) string {
	f.t.Helper()
	out, err := f.try(line, strings.NewReader("yes\n"))
	require.NoError(f.t, err, out)
	return out
}

func (f flood) try(line string, in io.Reader) (string, error) {
	var out strings.Builder
	err := operator.Run(await.Unhurried(f.t.Context()), f.store, strings.Fields(line), in, &out)
	return out.String(), err
}

func numbered(prefix string, count int) (eventIDs []string) {
	for i := range count {
		eventIDs = append(eventIDs, fmt.Sprintf("%s-%03d", prefix, i))
	}
	return eventIDs
}

func testFloodIsRecovered(t *testing.T, d dbtest.Driver) {
	f := newFlood(t, openStore(t, d, d.Open(t)))
	// These take more than one transaction to forget.
	rejected := append(numbered("abroad", 101), `it's "é" $1 \`)
	f.fail(errNoAddress, "earlier")
	var earlier []struct{ ChangedAt time.Time }
	require.NoError(t, json.Unmarshal([]byte(f.run("changes ship --json")), &earlier))
	since := " --since " + earlier[0].ChangedAt.Add(time.Millisecond).Format(time.RFC3339Nano)
	await.True(t, func() bool { return dbtest.ErrorOf(f.try("changes ship"+since, nil)) == nil })
	require.Contains(t, f.run("changes ship"+since), "No changes have been recorded since")
	f.deliver(nil, "good")
	f.fail(errRejected, rejected...)
	f.fail(errNoAddress, "declined", "unwanted")

	require.NotContains(t, f.run("changes ship"+since), "earlier")
	require.Regexp(t, `(?s)abroad-000 +failed +carrier: 422.*102 +failed +carrier: 422\n2 +failed +no such address\n\n104 events: 104 still failed`,
		f.run("changes ship --final-failures"+since))

	question, err := f.try("forget ship --final-failures"+since, strings.NewReader("no\n"))
	require.ErrorContains(t, err, "nothing was changed")
	require.Regexp(t, `(?s)102 +failed +carrier: 422.*Process 104 events again.*delayed.*new operation key`, question)
	require.Contains(t, f.run("forget ship --final-failures"+since), "Deleted: 104 claims")
	require.Contains(t, f.run("event abroad-100"), "deleted the event's claim")

	// The second run comes in the middle of the replay.
	require.Equal(t, 2, f.deliver(nil, "earlier", "good", rejected[0], rejected[101]))
	require.Contains(t, f.run("forget ship --final-failures"+since), "waiting for a redelivery: 102 events")
	require.Contains(t, f.run("changes ship --final-failures"+since), "0 still failed, 102 forgotten and waiting for a redelivery, 2 processed")

	require.Equal(t, 100, f.deliver(nil, rejected...))
	f.fail(errNoAddress, "declined")
	f.run("skip ship unwanted")
	require.Contains(t, f.run("changes ship --final-failures"+since),
		"104 events: 1 still failed, 0 forgotten and waiting for a redelivery, 102 processed, 1 discarded.")

	var listed []struct{ EventID, State, Position string }
	require.NoError(t, json.Unmarshal([]byte(f.run("changes ship --final-failures --json")), &listed))
	require.Len(t, listed, 105)
	require.Equal(t, struct{ EventID, State, Position string }{"declined", "failed", "no such address"}, listed[0])
	require.ErrorContains(t, dbtest.ErrorOf(f.try("changes shop --final-failures", nil)), `Did you mean "ship"`)
}

// slowYes does something before it answers a question.
type slowYes func()

func (do slowYes) Read(p []byte) (int, error) {
	do()
	return copy(p, "yes\n"), io.EOF
}

// While one person reads the question, another forgets the same events and starts the replay.
func testForgetKeepsNewClaims(t *testing.T, d dbtest.Driver) {
	f := newFlood(t, openStore(t, d, d.Open(t)))
	f.fail(errRejected, "replayed", "waiting", "left")

	out, err := f.try(forgetFlood, slowYes(func() {
		require.Regexp(t, `This event failed permanently.*new operation key`, f.run("forget ship replayed"))
		f.run("forget ship waiting")
		f.deliver(nil, "replayed")
		f.fail(errRejected, "unseen")
	}))

	require.NoError(t, err)
	require.Regexp(t, `Deleted: 1 claim\..*\nSomeone else has forgotten 2 events`, out)
	require.Equal(t, 3, strings.Count(f.run("changes ship"), " forget "))
	require.Zero(t, f.deliver(nil, "replayed", "unseen"))
	require.Equal(t, 2, f.deliver(nil, "waiting", "left"))
}

func testSearchFindsOldFailures(t *testing.T, d dbtest.Driver) {
	db := d.Open(t)
	f := newFlood(t, openStore(t, d, db))
	f.fail(errRejected, numbered("order", 35)...)
	f.run("forget ship order-034")
	f.deliver(nil, "order-034")
	// These stand for a later flood, which is longer than the part of the audit log that's searched for errors.
	db.Exec(t, `insert into idempotency_change (event_id, id, subscriber_id, changed_at, changed_by, action, position)
		select a.id, b.id, a.subscriber_id, latest.changed_at, a.changed_by, a.action, ''
		from idempotency_change a, idempotency_change b, idempotency_change latest where latest.action = 'forget'`)

	out := f.run("event rder-")
	page := httptest.NewRecorder()
	operator.Handler(f.store, func(*http.Request) (string, bool) { return "ann", true }).ServeHTTP(page, httptest.NewRequestWithContext(await.Unhurried(t.Context()), http.MethodGet, "http://localhost/?event=rder-", nil))

	require.Equal(t, 34, strings.Count(out, "carrier: 422"), out)
	require.Equal(t, 1, strings.Count(out, "processed at"), out)
	require.Equal(t, 34, strings.Count(page.Body.String(), "carrier: 422"), page.Body)
	require.Equal(t, 1, strings.Count(page.Body.String(), "<small>processed"))
	require.Regexp(t, `(?s)"Kind": "failed",\s+"SubscriberID": "ship".*"Error": "carrier: 422".*"IsFinalFailure": true`, f.run("event order-000 --json"))
	require.Contains(t, f.run("event order-034 --json"), `"Kind": "processed"`)
}

func testFloodOnShards(t *testing.T, d dbtest.Driver) {
	second := d.Open(t)
	store, err := shards.New(map[string]shards.Shard{"a": d.Open(t).Store, "b": second.Store}, func(id string) string { return id[:1] })
	require.NoError(t, err)
	f := newFlood(t, store)
	f.deliver(nil, "a-good", "b-good")
	f.fail(errRejected, "a-1", "b-1", "b-2")

	require.Contains(t, f.run(forgetFlood), "Deleted: 3 claims")
	require.Equal(t, 2, f.deliver(nil, "a-good", "b-good", "a-1", "b-1"))
	require.Contains(t, f.run(listFlood), "0 still failed, 1 forgotten and waiting for a redelivery, 2 processed")
	require.NotContains(t, f.run("event 422"), "b-1")

	// A claim that can't be read mustn't look forgotten.
	second.Exec(t, "drop table idempotency_claim")
	out, err := f.try(listFlood, nil)
	require.Error(t, err)
	require.Regexp(t, `a-1 +processed`, out)
	require.NotContains(t, out, "forgotten")
}
