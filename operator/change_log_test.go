package operator_test

import (
	"log/slog"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/operator"
)

func TestPartlyFailedBulkChangeIsLoggedWithItsError(t *testing.T) {
	t.Parallel()
	s := newQuietSite(t)
	s.Exec(t, `insert into idempotency_failure (subscriber_id, event_id, topic, outcome, error)
		select 'billing', i, 'orders', 'failed', 'no rate' from generate_series(1, 202) i`)
	s.Exec(t, `create sequence deletions`)
	s.Exec(t, `create function refuse() returns trigger language plpgsql as $$ begin raise 'deletion failed'; end $$`)
	s.Exec(t, `create trigger refuse before delete on idempotency_failure for each row
		when (nextval('deletions') > 201) execute function refuse()`)

	var log, out strings.Builder
	logger := watermill.NewSlogLogger(slog.New(slog.NewTextHandler(&log, nil)))
	store := operator.WithLogger(s.Store, logger)
	args := []string{"dismiss-group", "billing", parked.GroupOf("no rate")}
	err := operator.Run(await.Unhurried(t.Context()), store, args, strings.NewReader("yes\n"), &out)

	require.ErrorContains(t, err, "deletion failed")
	require.Contains(t, out.String(), "Dismissed 200 events.")
	require.Regexp(t, `level=ERROR .*deletion failed`, log.String())
	require.Contains(t, log.String(), "events=200")
}
