package polls_test

import (
	"context"
	"errors"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/background"
	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/polls"
)

var errShard = errors.New("a shard is down")

// partialSource stands for a Vitess keyspace in which only some shards answer.
type partialSource struct {
	polls.Source
	events []idempotency.UnpublishedEvent
}

func (s partialSource) Unpublished(
	_ context.Context, subscriberID string, _ time.Duration, limit int,
) ([]idempotency.UnpublishedEvent, error) {
	events := slices.DeleteFunc(slices.Clone(s.events), func(e idempotency.UnpublishedEvent) bool {
		return subscriberID != "" && e.SubscriberID != subscriberID
	})
	return events[:min(limit, len(events))], errShard
}

func TestFailedShardHidesNoOtherLeftovers(t *testing.T) {
	t.Parallel()
	own := []idempotency.UnpublishedEvent{{SubscriberID: "shipping"}}

	for _, backlog := range []int{0, 999, 1000, 1001} {
		source := partialSource{events: slices.Concat(make([]idempotency.UnpublishedEvent, backlog), own)}
		reader, err := polls.New(&tables.Tables{Dialect: tables.SQLite{}}, source)
		require.NoError(t, err)
		ctx := background.WithPoll(t.Context(), background.NewPoll(time.Minute))

		// The second poll gets the shared result.
		for range 2 {
			events, err := reader.Unpublished(ctx, "shipping", time.Hour, 1)

			require.ErrorIs(t, err, errShard)
			require.Equal(t, own, events)
		}
	}
}
