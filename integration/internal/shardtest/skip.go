package shardtest

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
	"github.com/watermill-idempotency/idempotency/operator"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

// skipAndPurge skips an event, looks it up without its shard key, and lets it expire. It returns the lookup and the log.
func (s Shop) skipAndPurge(t *testing.T) string {
	t.Helper()
	view, err := sqlstore.New(t.Context(), s.Pool, sqlstore.MySQL(), sqlstore.ForOperators())
	require.NoError(t, err)
	var out logtest.Log
	run := func(args ...string) error {
		return operator.Run(await.Unhurried(t.Context()), operator.WithLogger(view, out.Logger()), args, nil, &out)
	}

	require.ErrorContains(t, run("skip", "--yes", "shipping", "E-7"), "is missing its shard key")
	require.NoError(t, run("skip", "--yes", "shipping", "E-7@"+HighCustomer))
	_, err = s.Deliver(t, "E-7", HighCustomer, s.CreateLabel)
	require.NoError(t, err)
	s.RequireRows(t, 0, "label")
	require.NoError(t, run("event", "E-7"))
	deleted, err := s.Purge(t.Context(), "shipping", 0)
	require.NoError(t, err)
	require.EqualValues(t, 1, deleted)
	return strings.Join(out.With(), "")
}

func testSkipOnShards(t *testing.T, s Shop) {
	t.Helper()
	require.Contains(t, s.skipAndPurge(t), "skipped the event for shipping")
	s.RequireRows(t, 0, "idempotency_change")
}
