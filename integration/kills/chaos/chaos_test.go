// Package chaos kills services and takes their servers away while they work. Commits may take 12 seconds, and subscribers wait
// 2 seconds for an ack. It starts PostgreSQL itself, and needs Kafka and RabbitMQ in their own IDEMPOTENCY_SERVICES_DIR.
//
// Two shops share a PostgreSQL server, which has a synchronous standby. One is on Kafka, the other on quorum queues of RabbitMQ.
// Each has five topics, two handlers on one of them, and two outboxes. The file service_test.go wires them as users do.
package chaos_test

import (
	"context"
	"log/slog"
	"slices"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/killtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/pgserver"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/postgres"
)

// killsARound take about two minutes. After each round, the shops must finish all orders.
const killsARound = 200

func TestMain(m *testing.M) {
	slog.SetLogLoggerLevel(slog.LevelWarn)
	killtest.ServeIfChild[service](killtest.Restart)
	m.Run()
}

func TestChaos(t *testing.T) {
	t.Parallel()
	killtest.NeedBrokers(t)
	run := killtest.Begin(t, killsARound/2)
	// If the broker drops an event, its messages are published after 16 minutes.
	run.Patience, run.Poll = 20*time.Minute, time.Second
	server := startDatabase(run)
	address := pgserver.PrimaryURL(server.primary, server.standby)
	db := pgtest.Open(t, killtest.Must(pgxpool.ParseConfig(address)))
	require.NoError(t, postgres.Migrate(t.Context(), db))
	killtest.Must(db.Exec(t.Context(), "create table effect (shop text, handler text, order_id int, label_id text, is_misdelivered bool, position bigserial)"))
	name := killtest.NewName()
	shops := []*shop{openShop(run, db, service{"kafka", address, name}), openShop(run, db, service{"rabbitmq", address, name})}

	for left := run.Kills; left > 0; left -= killsARound {
		disturb(run, server, shops, min(left, killsARound))
		db.Reset()
		var fleets []*killtest.Fleet
		for _, s := range shops {
			t.Logf("%s: %+v when the faults ended", s.service.Shop, killtest.Must(s.judge(t.Context())))
			fleets = append(fleets, run.StartFleet(instances, s.service, s.countDuplicate))
		}
		server.delayCommits()
		for i, s := range shops {
			s.settle(fleets[i])
		}
	}
}

// disturb places orders until so many instances are killed, each fault of the database has happened, and each broker has restarted.
func disturb(run *killtest.Run, server *database, shops []*shop, kills int) {
	var stopFaults, stopOrders []func()
	killed := func() int { return int(shops[0].kills.Load() + shops[1].kills.Load()) }
	goal, restarts := killed()+kills, make(map[*shop]int64)
	hasEnoughKills := func() bool { return killed() >= goal }
	for _, s := range shops {
		restarts[s] = s.restarts.Load()
		stopOrders = append(stopOrders, run.Repeat(s.order))
		for range instances {
			stopFaults = append(stopFaults, run.Repeat(func(ctx context.Context, random killtest.Random) { s.runInstance(ctx, random, hasEnoughKills) }))
		}
		stopFaults = append(stopFaults, run.Repeat(func(ctx context.Context, random killtest.Random) {
			if random.Sleep(ctx, time.Minute*time.Duration(max(kills, killsARound/2))/killsARound) {
				s.restartBroker()
			}
		}))
	}
	faults := server.disturb(func() bool {
		return hasEnoughKills() && !slices.ContainsFunc(shops, func(s *shop) bool { return s.restarts.Load() == restarts[s] })
	})
	for _, stop := range slices.Concat(stopFaults, stopOrders) {
		stop()
	}
	require.False(run, run.Failed(), "the round has ended early")
	run.Logf("%d short faults of the database", faults)
}
