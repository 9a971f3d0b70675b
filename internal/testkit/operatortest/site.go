// Package operatortest serves the operator's page on PostgreSQL, for the tests with a browser and those without.
package operatortest

import (
	"context"
	"encoding/json"
	"errors"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/tables/outboxes"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/operator"
	"github.com/watermill-idempotency/idempotency/outbox"
	"github.com/watermill-idempotency/idempotency/postgres"
)

// A site has this event and this call.
var (
	Order   = idempotency.Key{SubscriberID: "shipping", EventID: "order/1"}
	Payment = idempotency.CallID{Name: "payment.capture", Key: "O-1"}
)

// Hostile are event IDs that producers may choose.
var Hostile = []string{
	`<script>window.isHacked = 1</script>`,
	`"><img src=x onerror="window.isHacked = 1">`,
	`{{.}}&lt;&amp;%00%2e?event=x#y+z`,
	"\u202etxt.exe",
	"  line\r\nbreak\t ",
	strings.Repeat("é🙂", 170) + "1024", // bytes
}

// Site is a store in a schema of its own.
type Site struct {
	// URL is the address of a page that may change things, and ReadOnlyURL that of one that may not.
	URL, ReadOnlyURL string

	Pool  *pgxpool.Pool
	Store *postgres.Store
}

// NewStore returns a site without a server. An unpublished message and an uncertain call need a person.
func NewStore(t *testing.T) *Site {
	t.Helper()
	config := pgtest.Config(t, 2)
	config.ConnConfig.RuntimeParams["search_path"] = pgtest.Schema(t)
	// A ping would copy the deadline of await.Unhurried, which has passed.
	config.ShouldPing = func(context.Context, pgxpool.ShouldPingParams) bool { return false }
	s := &Site{Pool: pgtest.Open(t, config)}
	require.NoError(t, postgres.Migrate(t.Context(), s.Pool))
	var err error
	s.Store, err = postgres.New(t.Context(), s.Pool)
	require.NoError(t, err)
	s.Exec(t, `insert into idempotency_claim values ('shipping', 'order/1', now() - interval '1 hour', 'orders', 'abc'), ('billing', 'order/1', now(), 'orders', null)`)
	s.Exec(t, `insert into idempotency_produced_message values ('shipping', 'order/1', 1, 'label 1', '{}', E'<b>label</b>\n\tA4')`)
	s.Exec(t, `insert into idempotency_call (name, key, request, begun_at, holder, held_until) values ('payment.capture', 'O-1', '{"amount":12}', now() - interval '1 hour', '', now())`)
	for _, id := range Hostile {
		_, err := s.Pool.Exec(t.Context(), `insert into idempotency_claim values ('hostile', $1, now(), 'orders')`, id)
		require.NoError(t, err)
	}
	return s
}

// NewSite is [NewStore] with a server, which also has a read-only page at /look/.
func NewSite(t *testing.T) *Site {
	t.Helper()
	s := NewStore(t)
	mux := http.NewServeMux()
	page := operator.Handler(s.Store, func(r *http.Request) (string, bool) { return "ann", r.Header.Get("X-Guest") == "" })
	mux.Handle("/internal/idempotency", operator.WithCorrections(page))
	mux.Handle("/look/", operator.Handler(s.Store, nil))
	server := httptest.NewUnstartedServer(mux)
	// The page leaves out the parts that the database does not deliver within seconds.
	server.Config.BaseContext = func(net.Listener) context.Context { return await.Unhurried(context.Background()) }
	server.Start()
	t.Cleanup(server.Close)
	s.URL, s.ReadOnlyURL = server.URL+"/internal/idempotency", server.URL+"/look/"
	return s
}

// Exec executes a statement that must succeed.
func (s *Site) Exec(t *testing.T, statement string) {
	t.Helper()
	_, err := s.Pool.Exec(t.Context(), statement)
	require.NoError(t, err)
}

// RefuseWrites makes every write fail with "the disk is full", until the function refuse is dropped.
func (s *Site) RefuseWrites(t *testing.T) {
	t.Helper()
	s.Exec(t, `create function refuse() returns trigger language plpgsql as $$ begin raise 'the disk is full'; end $$;
		do $$ declare name text; begin
			for name in select tablename from pg_tables where schemaname = current_schema loop
				execute format('create trigger refuse before insert or update or delete on %I execute function refuse()', name);
			end loop;
		end $$`)
}

// BlockOutbox leaves a message in an outbox since an hour ago, as number 1. Its topic, UUID and payload are the text.
// The broker has been rejecting it for half an hour, with an error that ends with the text.
func (s *Site) BlockOutbox(t *testing.T, text string) {
	t.Helper()
	db := stdlib.OpenDBFromPool(s.Pool)
	require.NoError(t, errors.Join(outbox.Migrate(t.Context(), db), db.Close()))
	envelope, err := json.Marshal(outboxes.Envelope{Topic: text, UUID: text, Payload: []byte("payload " + text)})
	require.NoError(t, err)
	_, err = s.Pool.Exec(t.Context(), `insert into idempotency_outbox values (1, '', timezone('UTC', now()) - interval '1 hour', $1, '{}', pg_current_xact_id())`, envelope)
	require.NoError(t, err)

	// This row is spelled out because it's a storage format.
	_, err = s.Pool.Exec(t.Context(), `insert into idempotency_change (event_id, id, subscriber_id, changed_at, changed_by, action, position)
		select 'idempotency: outbox idempotency_outbox', 'A', '', now(),
			json_build_object('number', 1, 'stamp', `+outboxes.PostgreSQLStamp+`, 'since', now() - interval '30 minutes'), 'outbox-failure', $1
		from idempotency_outbox on conflict do nothing`, "no queue for "+text)
	require.NoError(t, err)
}

// Delay stores count delayed messages in the default outbox. dueAt is a SQL expression.
func (s *Site) Delay(t *testing.T, count int, dueAt string) {
	t.Helper()

	db := stdlib.OpenDBFromPool(s.Pool)
	defer func() { require.NoError(t, db.Close()) }()
	require.NoError(t, outbox.Migrate(t.Context(), db, outbox.WithDelays()))

	insert := "insert into idempotency_outbox_delayed (due_at, envelope) select " + dueAt + ", '' from generate_series(1, $1)"
	_, err := s.Pool.Exec(t.Context(), insert, count)
	require.NoError(t, err)
}
