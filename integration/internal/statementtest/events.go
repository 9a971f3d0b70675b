package statementtest

import (
	"context"
	"database/sql"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/internal/background"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// Only its response protects this call, since it has a single attempt whose time is up.
func testAnsweredCallIsKept(t *testing.T, d dbtest.Driver) {
	store := d.Open(t)
	ctx := t.Context()
	id := idempotency.CallID{Name: "capture", Key: "1"}
	call := idempotency.CallIntent{CallID: id, Request: []byte("1"), Holder: "a"}
	require.NoError(t, dbtest.ErrorOf(store.BeginCall(ctx, call)))
	require.NoError(t, dbtest.ErrorOf(store.AnswerCall(ctx, id, []byte("2"))))

	require.NoError(t, dbtest.ErrorOf(store.EndCall(ctx, call, nil)))
	require.NoError(t, dbtest.ErrorOf(store.ForgetCall(ctx, id)))

	record, err := store.BeginCall(ctx, call)
	require.NoError(t, err)
	require.NotNil(t, record, "the call would be made again")
	require.Equal(t, "2", string(record.Answer))
}

func testPollsShareFailures(t *testing.T, d dbtest.Driver) {
	db := open(t, d)
	for _, eventID := range []string{"1", "2"} {
		key := idempotency.Key{SubscriberID: "shipping", EventID: eventID}
		require.NoError(t, db.store.SaveFailure(t.Context(), idempotency.FailedEvent{Key: key, Outcome: idempotency.Failed}))
	}
	poll := background.WithPoll(t.Context(), background.NewPoll(time.Hour))
	list := func(ctx context.Context, eventID string, limit int) []idempotency.FailedEvent {
		events, err := db.Failures.Failed(ctx, eventID, limit)
		require.NoError(t, err)
		return events
	}

	require.Len(t, list(poll, "", 1), 1)
	require.Len(t, list(poll, "", 10), 2)
	require.Len(t, list(poll, "2", 10), 1)

	db.exec(t, "delete from idempotency_failure")
	clear(list(poll, "2", 10))
	require.Equal(t, "2", list(poll, "2", 10)[0].EventID, "each poll gets its own copy")
	require.Empty(t, list(t.Context(), "2", 10), "an operator gets the current failures")

	_, err := db.during(failingAt(0, errRefused), func() error { return dbtest.ErrorOf(db.Failures.Failed(poll, "3", 10)) })
	require.ErrorIs(t, err, errRefused)
}

// A claim that fails must look neither like a new event nor like a duplicate.
func testClaimWithQuery(t *testing.T, d dbtest.Driver) {
	db := open(t, d)
	for level := range sql.LevelSerializable + 1 {
		require.Equal(t, level == sql.LevelReadCommitted, db.Claims.CanInsertAndSelect(level), level)
	}

	claim := func(query tables.BoundSQL) error {
		return db.Tables.WithConn(t.Context(), nil, func(conn *sql.Conn) error {
			return dbtest.ErrorOf(db.Claims.InsertAndSelect(t.Context(), db.Tables.On(conn), dbtest.Event, query, new(int)))
		})
	}

	// The comment hides the column that InsertAndSelect appends.
	for query, want := range map[tables.BoundSQL]string{
		"select missing_column":                 "missing_column",
		"select 1, 1 from dual where false -- ": "returned no row",
	} {
		err := claim(query)

		require.ErrorContains(t, err, want)
		require.NotErrorIs(t, err, sql.ErrNoRows)
	}

	db.exec(t, "insert into idempotency_claim (subscriber_id, event_id, topic, claimed_at) values ('shipping', '1', '', now())")
	require.ErrorIs(t, claim("select 1"), sql.ErrNoRows)
}
