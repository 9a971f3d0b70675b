package shardtest

import (
	"strings"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/background"
	"github.com/watermill-idempotency/idempotency/internal/core/pause"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/operator"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

func testRecoveryOnShards(t *testing.T, s Shop) {
	t.Helper()
	view, err := sqlstore.New(t.Context(), s.Pool, sqlstore.MySQL(), sqlstore.ForOperators())
	require.NoError(t, err)
	var out strings.Builder
	try := func(line string) error {
		out.Reset()
		return operator.Run(await.Unhurried(t.Context()), operator.WithLogger(view, watermill.NopLogger{}), strings.Fields("--yes "+line), nil, &out)
	}
	run := func(line string) string {
		require.NoError(t, try(line))
		return out.String()
	}
	isPaused := func() bool {
		ctx := background.WithPoll(t.Context(), background.NewFreshPoll(time.Second))
		record, err := view.Lookup(ctx, idempotency.Key(pause.Key("shipping")))
		require.NoError(t, err)
		return record != nil
	}
	for _, customer := range []string{LowCustomer, HighCustomer} {
		s.Process(t, "unpublished", customer)
		s.Process(t, "published", customer)
		run("discard shipping published@" + customer)
	}

	forget := "forget shipping --since 2001-01-01T00:00:00Z"
	if err := try("pause shipping"); err != nil {
		require.ErrorContains(t, err, "triggers aren't available on Vitess")
		require.NotContains(t, out.String(), "has stopped")
		forget += " --service-stopped"
	}
	require.True(t, isPaused())
	require.Contains(t, run("status"), "shipping has been paused")
	require.ErrorContains(t, try(forget), "kept 2 claims")
	require.Regexp(t, `(?s)4 events since.*2 events won't be processed again.*Deleted: 2 claims`, out.String())
	run("resume shipping")
	require.False(t, isPaused())

	s.RequireRows(t, 2, "idempotency_claim")
	require.Regexp(t, `(?s)resume.*forget-since.*pause.*discard`, run("changes shipping"))
}

func testForgetFinalFailuresOnShards(t *testing.T, s Shop) {
	t.Helper()
	run := func(line string) string {
		var out strings.Builder
		store := operator.WithLogger(s.Store, watermill.NopLogger{})
		require.NoError(t, operator.Run(await.Unhurried(t.Context()), store, strings.Fields("--yes "+line), nil, &out))
		return out.String()
	}
	for _, customer := range []string{LowCustomer, HighCustomer} {
		s.Process(t, "good", customer)
		s.Process(t, "bad", customer)
	}

	// The clock of one shard is ahead of the audit log's.
	s.Exec(t, "update idempotency_claim set claimed_at = claimed_at + interval 1 hour where shard_key = '"+HighCustomer+"'")
	for _, customer := range []string{LowCustomer, HighCustomer} {
		key := idempotency.Key{SubscriberID: "shipping", EventID: "bad@" + customer}
		require.NoError(t, s.DeleteProduced(t.Context(), []idempotency.Key{key}))
		require.NoError(t, s.SaveFailure(t.Context(), idempotency.FailedEvent{Key: key, Outcome: idempotency.Processed, Error: "422"}))
	}

	require.NotContains(t, run("event ad@"), "processed at")
	require.Contains(t, run("forget shipping --since 2001-01-01T00:00:00Z --final-failures"), "Deleted: 2 claims")
	s.RequireRows(t, 2, "idempotency_claim")
	s.Process(t, "bad", LowCustomer)
	require.Contains(t, run("changes shipping --final-failures"), "0 still failed, 1 forgotten and waiting for a redelivery, 1 processed")
}

func testFloodIsComparedWithAllShards(t *testing.T, s Shop) {
	t.Helper()
	status := func() string {
		var out strings.Builder
		require.NoError(t, operator.Run(await.Unhurried(t.Context()), s.Store, []string{"status"}, nil, &out))
		return out.String()
	}
	fail := func(id string) {
		s.Process(t, id, LowCustomer)
		key := idempotency.Key{SubscriberID: "shipping", EventID: id + "@" + LowCustomer}
		require.NoError(t, s.SaveFailure(t.Context(), idempotency.FailedEvent{Key: key, Outcome: idempotency.Processed, Error: "422"}))
	}
	for id := range strings.FieldsSeq("a b c d") {
		s.Process(t, id, HighCustomer)
	}

	for id := range strings.FieldsSeq("1 2 3 4 5 6") {
		fail(id)
	}
	require.Regexp(t, "^Nothing here needs you", status())

	fail("7")
	require.Regexp(t, "^7 things need you", status())
}
