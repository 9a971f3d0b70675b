package stores

import (
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/shardtest"
)

// Sampling can't measure a single burst, so the estimate is right only if EXPLAIN reaches MySQL.
func TestVitessStatsOfABurst(t *testing.T) {
	const claims = 8000

	// rows formats a row for each claim, given its number.
	rows := func(format string) string {
		values := make([]string, claims)
		for i := range values {
			values[i] = fmt.Sprintf(format, i)
		}
		return strings.Join(values, ",")
	}

	onVitess(t, func(t *testing.T, s dbtest.Subject) {
		s.Exec(t, "insert into idempotency_claim (subscriber_id, event_id, topic, claimed_at) values "+
			rows("('shipping', '%036d', '', '2026-01-01')"))

		stats, err := s.Stats(t.Context())

		require.NoError(t, err)
		require.InEpsilon(t, claims, stats[0].Claims, 0.3)
	})

	t.Run("Sharded", func(t *testing.T) {
		shop := shardtest.OpenShop(t, twoShards(t, ""), "bigint")
		for _, customer := range []string{shardtest.LowCustomer, shardtest.HighCustomer} {
			shop.Exec(t, "insert into idempotency_claim (subscriber_id, event_id, shard_key, topic, claimed_at) values "+
				rows("('shipping', '%036d@"+customer+"', "+customer+", '', '2026-01-01')"))
		}

		stats, err := shop.Stats(t.Context())

		require.NoError(t, err)
		require.InEpsilon(t, 2*claims, stats[0].Claims, 0.3)
	})
}
