package rules

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/nettest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/metrics"
	"github.com/watermill-idempotency/idempotency/outbox"
	"github.com/watermill-idempotency/idempotency/parking"
	"github.com/watermill-idempotency/idempotency/postgres"
)

const retention = 30 * 24 * time.Hour

// TestPrometheus asks a real Prometheus that scrapes a service on a bad day.
func TestPrometheus(t *testing.T) {
	t.Parallel()
	network := &nettest.Network{}
	s := startService(t, network)
	p := startPrometheus(t, s.metrics)

	s.exec(t, `insert into idempotency_claim (subscriber_id, event_id, claimed_at, topic) values
		('shipping', 'old', now() - interval '20 days', 'orders'), ('shipping', 'unpublished', now() - interval '1 hour', 'refunds'),
		('(paused) views', 'pause@0', now() - interval '2 hours', '')`)
	s.exec(t, `insert into idempotency_produced_message values ('shipping', 'unpublished', 1, 'refused', '{}', '')`)
	s.exec(t, `insert into idempotency_call (name, key, request, begun_at, holder, held_until) values ('payment', '1', '{}', now() - interval '1 hour', '', now())`)
	s.publish(t, "1", "content")
	s.publish(t, "1", "content")
	s.publish(t, "1", "other content")
	s.publish(t, "old", "content")
	s.publish(t, "broken", "content")

	for _, query := range []string{
		`idempotency_attempts_total{subscriber="shipping", outcome="processed"} == 1`,
		`idempotency_attempts_total{subscriber="shipping", topic="orders", outcome="duplicate"} == 2`,
		`idempotency_attempts_total{outcome="conflict"} == 1`,
		`idempotency_attempts_total{outcome="retried"} == 1`,
		`idempotency_attempts_total{outcome="failed"} == 1`,
		`idempotency_duplicate_age_seconds_bucket{le="60"} == 1`,
		`idempotency_phase_seconds_count{phase="commit"} == 1`,
		`idempotency_claims{subscriber="shipping"} == 3`,
		`time() - idempotency_oldest_claim_timestamp_seconds > 20 * 86400 - 60`,
		`time() - idempotency_oldest_unpublished_timestamp_seconds > 3600`,
		`idempotency_uncertain_calls == 1`,
		`idempotency_call_records == 2`,
		`idempotency_call_seconds_count{call="postage", function="do", outcome="succeeded"} == 1`,
		`idempotency_store_up == 1`,
		`ALERTS{alertname="IdempotencyConflict", alertstate="firing"}`,
		`ALERTS{alertname="IdempotencyDeadLetter"}`,
		`ALERTS{alertname="IdempotencyDelayedMessagesOverdue", alertstate="firing", outbox="idempotency_outbox"}`,
		`ALERTS{alertname="IdempotencyPausedLong", alertstate="firing", subscriber="views"}`,
		`ALERTS{alertname="IdempotencyRetentionTooShort", alertstate="firing"}`,
		`ALERTS{alertname="IdempotencyUnpublished", alertstate="firing"}`,
		`ALERTS{alertname="IdempotencyUncertainCall"}`,
		`ALERTS{alertname="IdempotencyWiringMistake", alertstate="firing", mistake="WithStatementRollback names a subscriber ID that no handler has"}`,
	} {
		p.await(t, query)
	}

	s.exec(t, `insert into idempotency_claim values ('(replaying) views', 'pause@0', now() - interval '1 hour', '')`)
	p.await(t, `ALERTS{alertname="IdempotencyReplayUnfinished", alertstate="firing", subscriber="views"}`)

	s.parkEvents(t)
	for _, query := range []string{
		`idempotency_attempts_total{subscriber="billing", outcome="parked"} == 3`,
		`idempotency_parked_events{name="bill", waits_for="person"} == 1`,
		`idempotency_parked_events{name="bill", waits_for="key"} == 2`,
		`idempotency_parked_bytes > 0`,
		`time() - idempotency_oldest_parked_timestamp_seconds < 3600`,
		`idempotency_parking_served == 1`,
		`idempotency_parking_full == 0`,
		`ALERTS{alertname="IdempotencyParkedStuck", alertstate="firing"}`,
		`absent(ALERTS{subscriber="billing"})`,
	} {
		p.await(t, query)
	}

	network.Down()
	go s.publish(t, "2", "content") // until the event is processed
	p.await(t, `time() - idempotency_oldest_waiting_timestamp_seconds{subscriber="shipping"} > 1`)
	p.await(t, `idempotency_store_up == 0`)
	p.await(t, `ALERTS{alertname="IdempotencyDatabaseDown"}`)
	for _, query := range dashboardQueries(t) {
		p.await(t, `last_over_time((`+query+`)[30m:1s])`)
	}

	network.Up()
	p.await(t, `idempotency_attempts_total{outcome="processed"} == 2`)
	p.await(t, `absent(idempotency_oldest_waiting_timestamp_seconds)`)
	p.await(t, `idempotency_store_up == 1`)
}

type service struct {
	pool     *pgxpool.Pool // that is never down
	broker   *gochannel.GoChannel
	metrics  string
	observer idempotency.Option
}

func startService(t *testing.T, network *nettest.Network) *service {
	t.Helper()
	config := pgtest.Config(t, 4)
	config.ConnConfig.RuntimeParams["search_path"] = pgtest.Schema(t)
	s := &service{pool: pgtest.Open(t, config)}
	require.NoError(t, postgres.Migrate(t.Context(), s.pool))
	config.ConnConfig.DialFunc = network.DialContext
	open := func() *postgres.Store {
		// The unknown subscriber ID is a mistake that's logged once, before the first scrape.
		store, err := postgres.New(t.Context(), pgtest.Open(t, config.Copy()), postgres.WithStatementRollback("billing"))
		require.NoError(t, err)
		return store
	}

	s.fillOutbox(t)
	m := metrics.New(open(), retention)
	s.observer = idempotency.WithObservers(m.Observe)
	// The panel of batches needs one.
	m.Observe(t.Context(), idempotency.Result{Outcome: idempotency.Processed, Key: idempotency.Key{SubscriberID: "views"}, BatchSize: 200})
	registry := prometheus.NewRegistry()
	registry.MustRegister(m)
	server := httptest.NewServer(promhttp.HandlerFor(registry, promhttp.HandlerOpts{}))
	t.Cleanup(server.Close)
	s.metrics = strings.TrimPrefix(server.URL, "http://")

	logger := watermill.NopLogger{}
	s.broker = gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, logger)
	idem, err := idempotency.New(open(), idempotency.WithSubscriberPrefix(""), s.observer, idempotency.WithCallObservers(m.ObserveCall),
		idempotency.WithRetries(1), idempotency.WithLogger(logger))
	require.NoError(t, err)
	router, err := message.NewRouter(message.RouterConfig{}, logger)
	require.NoError(t, err)
	poison, err := middleware.PoisonQueue(s.broker, "dead")
	require.NoError(t, err)
	router.AddMiddleware(poison)
	idem.Install(router)
	postage := idempotency.Call[string, bool]{Name: "postage", Do: func(context.Context, string, string) (bool, error) { return true, nil }}
	router.AddHandler("shipping", "orders", s.broker, "labels", lostPublisher{}, func(msg *message.Message) ([]*message.Message, error) {
		if msg.Metadata.Get(idempotency.EventIDMetadata) == "broken" {
			return nil, errors.New("out of paper")
		}
		if _, err := postage.Once(msg.Context(), "O-1", "parcel"); err != nil {
			return nil, err
		}
		return []*message.Message{message.NewMessage(watermill.NewUUID(), nil)}, nil
	})
	run(t, router)
	return s
}

// fillOutbox stores an ordinary and a delayed message that nobody forwards, for the outbox's panels.
func (s *service) fillOutbox(t *testing.T) {
	t.Helper()
	db := stdlib.OpenDBFromPool(s.pool)
	defer func() { require.NoError(t, db.Close()) }()
	require.NoError(t, outbox.Migrate(t.Context(), db, outbox.WithDelays()))
	s.exec(t, `insert into idempotency_outbox_delayed (due_at, envelope) values (now() - interval '1 hour', '')`)
	box, err := outbox.New(t.Context(), db)
	require.NoError(t, err)
	tx, err := db.BeginTx(t.Context(), nil)
	require.NoError(t, err)
	require.NoError(t, box.Publish("labels", message.NewMessageWithContext(outbox.InTx(t.Context(), tx), "1", nil)))
	require.NoError(t, tx.Commit())
}

// parkEvents creates the table while the metrics run. It parks one event for a person, and two behind it.
func (s *service) parkEvents(t *testing.T) {
	t.Helper()
	logger := watermill.NopLogger{}
	store, err := postgres.New(t.Context(), s.pool)
	require.NoError(t, err)
	lot, err := parking.New(t.Context(), store, parking.WithLogger(logger), parking.WithKey(func(*message.Message) string { return "O-1" }))
	require.NoError(t, err)
	idem, err := idempotency.New(store, idempotency.WithSubscriberPrefix(""), s.observer, idempotency.WithLogger(logger))
	require.NoError(t, err)
	router, err := message.NewRouter(message.RouterConfig{}, logger)
	require.NoError(t, err)
	idem.Install(router)
	broker := gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, logger)
	router.AddConsumerHandler("billing", "invoices", lot.Subscriber("bill", broker), func(*message.Message) error {
		return idempotency.Permanent(errors.New("no address"))
	})
	run(t, router)
	for range 3 {
		require.NoError(t, broker.Publish("invoices", message.NewMessage(watermill.NewUUID(), []byte("content"))))
	}
}

func run(t *testing.T, router *message.Router) {
	t.Helper()
	stopped := make(chan error, 1)
	go func() { stopped <- router.Run(context.WithoutCancel(t.Context())) }()
	<-router.Running()
	t.Cleanup(func() {
		require.NoError(t, router.Close())
		require.NoError(t, <-stopped)
	})
}

func (s *service) exec(t *testing.T, statement string) {
	t.Helper()
	_, err := s.pool.Exec(t.Context(), statement)
	require.NoError(t, err)
}

func (s *service) publish(t *testing.T, id, content string) {
	t.Helper()
	msg := message.NewMessage(watermill.NewUUID(), []byte(content))
	msg.Metadata.Set(idempotency.EventIDMetadata, id)
	if err := s.broker.Publish("orders", msg); err != nil {
		t.Error(err)
	}
}

// lostPublisher stands for a broker. It refuses one message, which the middleware would otherwise recover.
type lostPublisher struct{}

func (lostPublisher) Publish(_ string, messages ...*message.Message) error {
	if messages[0].UUID == "refused" {
		return errors.New("the message is too large")
	}
	return nil
}

func (lostPublisher) Close() error { return nil }

// server is a Prometheus that scrapes twice a second.
type server string

func startPrometheus(t *testing.T, target string) server {
	t.Helper()
	if _, err := exec.LookPath("prometheus"); err != nil {
		t.Fatal("prometheus is not installed; run: make services")
	}
	rules, err := filepath.Abs("../alerts.yml")
	require.NoError(t, err)
	promtool(t, "check", "rules", "--lint-fatal", rules)

	dir := t.TempDir()
	config := fmt.Sprintf(`{global: {scrape_interval: 500ms, evaluation_interval: 500ms}, rule_files: [%q], scrape_configs: [{job_name: service, static_configs: [{targets: [%q]}]}]}`, rules, target)
	require.NoError(t, os.WriteFile(filepath.Join(dir, "prometheus.yml"), []byte(config), 0o600))
	cmd := exec.CommandContext(context.WithoutCancel(t.Context()), "prometheus",
		"--config.file="+filepath.Join(dir, "prometheus.yml"), "--storage.tsdb.path="+filepath.Join(dir, "data"), "--web.listen-address=127.0.0.1:0")
	log, err := cmd.StderrPipe()
	require.NoError(t, err)
	require.NoError(t, cmd.Start())
	address := make(chan string, 1)
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		defer close(address)
		for lines := bufio.NewScanner(log); lines.Scan(); {
			if _, after, ok := strings.Cut(lines.Text(), `"Listening on" address=`); ok {
				address <- after
			}
		}
	}()
	t.Cleanup(func() {
		_ = cmd.Process.Kill()
		<-ended
		_ = cmd.Wait()
	})
	listening := await.Receive(t, address)
	require.NotEmpty(t, listening, "prometheus did not start; read what it logs")
	return server("http://" + listening)
}

// await waits until a query returns something.
func (s server) await(t *testing.T, query string) {
	t.Helper()
	var answer struct {
		Error string
		Data  struct{ Result []json.RawMessage }
	}
	await.True(t, func() bool {
		response, err := http.Get(string(s) + "/api/v1/query?query=" + url.QueryEscape(query))
		require.NoError(t, err)
		if response.StatusCode != http.StatusServiceUnavailable { // while it starts
			err = json.NewDecoder(response.Body).Decode(&answer)
		}
		_ = response.Body.Close()
		require.NoError(t, err)
		require.Empty(t, answer.Error, query)
		return len(answer.Data.Result) > 0
	}, "%s returns nothing", query)
}
