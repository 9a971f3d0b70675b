package operator_test

import (
	"path"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/operator"
	"github.com/watermill-idempotency/idempotency/shards"
)

func TestPurgeCallsRefusesADoubtfulAge(t *testing.T) {
	t.Parallel()

	for age, want := range map[string]string{
		"6d": "at least 7d", "0d": "at least 7d", "": "isn't empty",
		"90": "a number of days", "6m": "a number of days", "-90d": "a number of days", "213504d": "a number of days",
	} {
		_, err := help(t, "purge-calls", "capture", "--yes", "--older-than="+age)
		require.ErrorContains(t, err, want, age)
	}

	_, err := help(t, "purge-calls", "capture", "--yes")
	require.ErrorContains(t, err, "purge-calls NAME --older-than AGE")
}

func TestPurgeCallsKeepsWhatAnotherShardNeeds(t *testing.T) {
	t.Parallel()
	east, west := newQuietSite(t), newQuietSite(t)
	store, err := shards.New(map[string]shards.Shard{"east": east.Store, "west": west.Store}, path.Dir)
	require.NoError(t, err)
	const calls = `insert into idempotency_call select 'capture', days, '{}', '{}', at, 1, '', at
		from unnest(array[49, 51]) days, lateral (select now() - days * interval '1 day' as at) a`
	east.Exec(t, calls)
	west.Exec(t, calls)
	west.Exec(t, `insert into idempotency_failure values ('billing', 'west/1', '', 'failed', '', now() - interval '20 days', 1)`)

	var out strings.Builder
	for _, args := range [][]string{{"purge-calls", "capture", "--older-than=30d", "--yes"}, {"status"}} {
		require.NoError(t, operator.Run(await.Unhurried(t.Context()), store, args, nil, &out))
	}

	require.Contains(t, out.String(), "Deleted 2 records")
	require.Contains(t, out.String(), "Call records: 2.")
}
