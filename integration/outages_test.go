package integration_test

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
)

// testPublisherOutage lasts long enough for RabbitMQ 4 to drop events, which it does after 20 deliveries.
func testPublisherOutage(t *testing.T, s *shop) {
	t.Helper()
	events := eventIDs(10)
	var isUp atomic.Bool
	send := func(_ string, _ int, publish func() error) error {
		if !isUp.Load() {
			return errors.New("publisher is not connected")
		}
		return publish()
	}
	first, second := s.start(t, plan{send: send}), s.start(t, plan{send: send})

	s.order(t, events...)
	<-time.After(outage(5*time.Second, 20*time.Second))
	isUp.Store(true)

	await(t, len(events), func() int { return s.count(t, "select count(*) from effect where handler = 'note-label'") })
	second.stop(t)
	s.requireProcessedOnce(t, first, events...)
	require.Empty(t, s.deadLetters(t))
}

func testDatabaseOutage(t *testing.T, s *shop) {
	t.Helper()
	events := eventIDs(5)
	i := s.start(t, plan{})
	s.order(t, events[0])
	await(t, 2, func() int { return len(s.effects(t)) })

	s.network.down()
	s.order(t, events[1:]...)
	<-time.After(outage(5*time.Second, 200*time.Second))
	s.network.up()

	s.requireProcessedOnce(t, i, events...)
	require.Empty(t, s.deadLetters(t))
}

// server is one that only this test uses.
type server struct{ name, dir, address string }

func newServer(t *testing.T, name string) *server {
	t.Helper()
	s := &server{name: name, dir: t.TempDir()}
	s.script(t, "start.sh")
	t.Cleanup(func() { s.script(t, "stop.sh", "--purge") })
	env, err := os.ReadFile(s.dir + "/env")
	require.NoError(t, err)
	_, s.address, _ = strings.Cut(string(env), addresses[name]+"='")
	s.address, _, _ = strings.Cut(s.address, "'")
	return s
}

func (s *server) script(t *testing.T, script string, args ...string) {
	t.Helper()
	cmd := exec.CommandContext(context.WithoutCancel(t.Context()), "services/"+script, append(args, s.name)...)
	cmd.Env = append(os.Environ(), "IDEMPOTENCY_SERVICES_DIR="+s.dir)
	output, err := cmd.CombinedOutput()
	require.NoError(t, err, "%s", output)
}

// testRestarts restarts each server while services on all its adapters work.
func testRestarts(t *testing.T, r *results) {
	t.Helper()
	users := map[string][]string{"postgres": {rabbitMQQuorum}}
	for broker, adapter := range brokers {
		if !isLeftOut(restart, broker) {
			name := adapter.server + raceSuffix(restart, broker)
			users[name] = append(users[name], broker)
		}
	}
	for name, users := range users {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			skipRaceOfAdapter(t)
			server := newServer(t, strings.TrimSuffix(name, withoutRace))
			for _, broker := range users {
				if brokers[broker].server == server.name {
					r.note(t, restart, broker)
				}
			}
			testRestart(t, server, users)
		})
	}
}

func testRestart(t *testing.T, server *server, users []string) {
	t.Helper()
	isDatabase := server.name == "postgres"
	stops := [][]string{{"--kill"}}
	if isDatabase {
		stops = append(stops, nil) // ends sessions in another way
	}
	shops, events := make([]*shop, len(users)), eventIDs(10)
	for n, broker := range users {
		shops[n] = setup(t, broker, func(p *place) {
			if isDatabase {
				p.Server = server.address
			} else {
				p.Address = server.address
			}
		})
		shops[n].order(t, events...) // before a handler runs, because watermill-sql delivers nothing newer than an open transaction
	}

	caught, stopped, ctx := make(chan struct{}), make(chan struct{}), t.Context()
	instances := make([]*instance, len(users))
	for n, s := range shops {
		instances[n] = s.start(t, plan{handle: func(handling context.Context, eventID string, try int) error {
			if eventID != events[3] || try > len(stops) {
				return nil
			}
			for _, step := range []chan struct{}{caught, stopped} {
				select {
				case step <- struct{}{}:
				case <-ctx.Done(): // the test failed
				}
			}
			if isDatabase {
				return s.write(handling, "create-label", "too late")
			}
			return nil
		}})
	}
	for _, how := range stops {
		for range users {
			receive(t, caught)
		}
		server.script(t, "stop.sh", how...)
		for range users {
			receive(t, stopped)
		}
		server.script(t, "start.sh")
	}

	for n, s := range shops {
		s.requireProcessedOnce(t, instances[n], events...)
		require.Empty(t, s.deadLetters(t))
	}
}

// Errors of an overloaded or changing database look like errors of the handler.
func TestDatabaseTroubleIsNotTheMessagesFault(t *testing.T) {
	t.Parallel()
	query := func(ctx context.Context, sql string) error {
		tx, err := idempotency.TxFromContext[pgx.Tx](ctx)
		if err != nil {
			return err
		}
		rows, _ := tx.Query(ctx, sql)
		rows.Close()
		return rows.Err()
	}

	for _, timeout := range []string{"statement_timeout", "lock_timeout"} {
		t.Run("RowLocked/"+timeout, func(t *testing.T) {
			t.Parallel()
			s, events := setup(t, goChannel), eventIDs(3)
			s.exec(t, "create table stock as select 1 as n")
			lock, err := s.direct.Begin(t.Context())
			require.NoError(t, err)
			defer func() { _ = lock.Rollback(t.Context()) }()
			_, err = lock.Exec(t.Context(), "update stock set n = n")
			require.NoError(t, err)
			tried := make(chan struct{}, 100)
			i := s.start(t, plan{
				options: []idempotency.Option{idempotency.WithRetries(0)},
				handle: func(ctx context.Context, _ string, _ int) error {
					tried <- struct{}{}
					return errors.Join(query(ctx, "set local "+timeout+" = 50"), query(ctx, "update stock set n = n + 1"))
				},
			})

			s.order(t, events...)
			for range 2 * len(events) {
				receive(t, tried)
			}
			require.NoError(t, lock.Rollback(t.Context()))

			s.requireProcessedOnce(t, i, events...)
			require.Empty(t, s.deadLetters(t))
			require.Equal(t, 4, s.count(t, "select n from stock"))
		})
	}

	t.Run("TableChanged", func(t *testing.T) {
		t.Parallel()
		s := setup(t, goChannel)
		s.exec(t, "create table customer as select 1 as id")
		i := s.start(t, plan{
			options: []idempotency.Option{idempotency.WithRetries(0)},
			handle:  func(ctx context.Context, _ string, _ int) error { return query(ctx, "select * from customer") },
		})
		for n, id := range eventIDs(5) {
			s.order(t, id)
			await(t, 2*(n+1), func() int { return len(s.effects(t)) })

			s.exec(t, fmt.Sprintf("alter table customer add column note%d text", n))
		}

		s.requireProcessedOnce(t, i, eventIDs(5)...)
		require.Empty(t, s.deadLetters(t))
	})

	// As behind PgBouncer. The error of pgx says only "conn closed", and the handler hides that as well.
	t.Run("ConnectionLostInSimpleProtocol", func(t *testing.T) {
		t.Parallel()
		s, events := setup(t, goChannel, func(p *place) { p.Server += "&default_query_exec_mode=simple_protocol" }), eventIDs(20)
		i := s.start(t, plan{
			options: []idempotency.Option{idempotency.WithRetries(0)},
			handle: func(ctx context.Context, _ string, try int) error {
				if try > 1 {
					return nil
				}
				s.network.cut()
				if s.write(ctx, "create-label", "lost") != nil {
					return errPaper
				}
				return nil
			},
		})

		s.order(t, events...)

		s.requireProcessedOnce(t, i, events...)
		require.Empty(t, s.deadLetters(t))
	})
}

func (s *shop) exec(t *testing.T, sql string) {
	t.Helper()
	_, err := s.direct.Exec(t.Context(), sql)
	require.NoError(t, err)
}
