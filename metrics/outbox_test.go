package metrics_test

import (
	"context"
	"crypto/rand"
	"errors"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/stdlib"
	"github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/prometheus/common/expfmt"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/metrics"
	"github.com/watermill-idempotency/idempotency/outbox"
	"github.com/watermill-idempotency/idempotency/postgres"
)

type outboxStore struct {
	idempotency.Store
	err error
}

func (s outboxStore) ListOutboxes(context.Context) ([]idempotency.OutboxStats, error) {
	return []idempotency.OutboxStats{{Name: "empty"}, {Name: "full", Messages: 7, Oldest: time.Unix(1000, 0)}}, s.err
}

type outboxWrapper struct {
	emptyStore
	inner outboxStore
}

func (w outboxWrapper) Unwrap() idempotency.Store { return w.inner }

func TestOutboxes(t *testing.T) {
	t.Parallel()
	for up, err := range []error{errors.New("a third outbox is locked"), nil} {
		m := metrics.New(outboxWrapper{inner: outboxStore{err: err}}, 0)

		values := scrape(t, m)

		require.Equal(t, up, values["idempotency_store_up"])
		require.Equal(t, 7, values["idempotency_outbox_messages"])
		require.Equal(t, 1000, values["idempotency_oldest_outbox_timestamp_seconds"])
		require.Equal(t, 2, testutil.CollectAndCount(m, "idempotency_outbox_messages"))
	}
}

// Two services share a schema, and the role has no privilege on the other's outbox. Its second outbox is in another schema.
func TestUnreadableOutboxDoesNotLookEmpty(t *testing.T) {
	t.Parallel()
	ctx, role, config := t.Context(), "reader_"+strings.ToLower(rand.Text()), pgtest.Config(t, 2)
	server := pgtest.Pool(t, 1)
	t.Cleanup(func() {
		_, err := server.Exec(context.WithoutCancel(ctx), "drop role "+role)
		require.NoError(t, err)
	})
	config.ConnConfig.Database = pgtest.Database(t, "")
	admin := pgtest.Open(t, config.Copy())
	exec := func(statements string) {
		_, err := admin.Exec(ctx, strings.ReplaceAll(statements, "{role}", role))
		require.NoError(t, err)
	}
	db := stdlib.OpenDBFromPool(admin)
	defer func() { require.NoError(t, db.Close()) }()
	exec("create role {role}; create schema mail; grant usage on schema mail to {role}")
	require.NoError(t, postgres.Migrate(ctx, admin))
	require.NoError(t, outbox.Migrate(ctx, db))
	require.NoError(t, outbox.Migrate(ctx, db, outbox.WithSchema("mail")))
	exec("grant select, insert, update, delete on all tables in schema public, mail to {role}")
	require.NoError(t, outbox.Migrate(ctx, db, outbox.WithName("billing")))
	config.ConnConfig.RuntimeParams["role"] = role
	store, err := postgres.New(ctx, pgtest.Open(t, config))
	require.NoError(t, err)
	collect := func() string {
		text, err := testutil.CollectAndFormat(metrics.New(store, 0), expfmt.TypeTextPlain,
			"idempotency_outbox_messages", "idempotency_outbox_readable", "idempotency_store_up")
		require.NoError(t, err)
		return regexp.MustCompile(`(?m)^#.*\n`).ReplaceAllString(string(text), "")
	}

	before := collect()
	exec("revoke select on idempotency_outbox, mail.idempotency_outbox from {role}")
	after := collect()

	require.Equal(t, `idempotency_outbox_messages{outbox="idempotency_outbox"} 0
idempotency_outbox_messages{outbox="mail.idempotency_outbox"} 0
idempotency_outbox_readable{outbox="idempotency_outbox"} 1
idempotency_outbox_readable{outbox="mail.idempotency_outbox"} 1
idempotency_store_up 1
`, before)
	require.Equal(t, `idempotency_outbox_readable{outbox="idempotency_outbox"} 0
idempotency_outbox_readable{outbox="mail.idempotency_outbox"} 0
idempotency_store_up 1
`, after)
}

type listedOutboxes struct {
	emptyStore
	stats []idempotency.OutboxStats
}

func (s listedOutboxes) ListOutboxes(context.Context) ([]idempotency.OutboxStats, error) {
	return s.stats, nil
}

func TestDelayedMessages(t *testing.T) {
	t.Parallel()
	now := time.Unix(1000, 0)
	distant := time.Date(9998, 1, 1, 0, 0, 0, 0, time.UTC)
	m := metrics.New(listedOutboxes{stats: []idempotency.OutboxStats{
		{Name: "plain"},
		{Name: "empty", Delayed: &idempotency.DelayedStats{}},
		{Name: "waiting", Delayed: &idempotency.DelayedStats{Messages: 2, NextDue: distant, CheckedAt: now}},
		{Name: "late", Delayed: &idempotency.DelayedStats{Messages: 3, NextDue: time.Unix(600, 0), CheckedAt: now}},
		{Name: "locked", Delayed: &idempotency.DelayedStats{IsUnreadable: true}},
	}}, 0)

	text, err := testutil.CollectAndFormat(m, expfmt.TypeTextPlain,
		"idempotency_delayed_messages", "idempotency_delayed_overdue_seconds", "idempotency_delayed_readable",
		"idempotency_next_delayed_timestamp_seconds", "idempotency_oldest_outbox_timestamp_seconds")

	require.NoError(t, err)
	require.Equal(t, `idempotency_delayed_messages{outbox="empty"} 0
idempotency_delayed_messages{outbox="late"} 3
idempotency_delayed_messages{outbox="waiting"} 2
idempotency_delayed_overdue_seconds{outbox="empty"} 0
idempotency_delayed_overdue_seconds{outbox="late"} 400
idempotency_delayed_overdue_seconds{outbox="waiting"} 0
idempotency_delayed_readable{outbox="empty"} 1
idempotency_delayed_readable{outbox="late"} 1
idempotency_delayed_readable{outbox="locked"} 0
idempotency_delayed_readable{outbox="waiting"} 1
idempotency_next_delayed_timestamp_seconds{outbox="late"} 600
idempotency_next_delayed_timestamp_seconds{outbox="waiting"} 2.533392288e+11
`, regexp.MustCompile(`(?m)^#.*\n`).ReplaceAllString(string(text), ""))
	require.Equal(t, 5, testutil.CollectAndCount(m, "idempotency_outbox_messages"))
}
