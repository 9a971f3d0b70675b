// Chaos kills services and takes their servers away while they work. Commits may take 12 seconds, and subscribers wait 2 seconds for an
// ack. Then it counts what the database has committed.
//
//	make chaos
//
// Two shops share a PostgreSQL server, which has a synchronous standby. One is on Kafka, the other on quorum queues of RabbitMQ.
// Their instances are processes of this program; service.go wires them as users do. Each has five topics, two handlers on one of them,
// and two outboxes.
package main

import (
	"context"
	"expvar"
	"flag"
	"fmt"
	"log/slog"
	"os"
	"os/signal"
	"path/filepath"
	"sync"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5/pgxpool"
	"golang.org/x/sync/errgroup"

	"github.com/watermill-idempotency/idempotency/integration/brokers"
	"github.com/watermill-idempotency/idempotency/integration/pgserver"
	"github.com/watermill-idempotency/idempotency/postgres"
)

const postgresURL = "IDEMPOTENCY_POSTGRES_URL"

// disturbance is how long the faults of a round last.
const disturbance = 2 * time.Minute

func main() {
	rounds := flag.Int("rounds", 1, fmt.Sprintf("number of rounds, each with faults for %v", disturbance))
	service := flag.String("service", "", "broker of the service that this process runs")
	flag.Parse()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()

	if *service != "" {
		if err := serve(ctx, *service); err != nil && ctx.Err() == nil {
			stop() // from here on, SIGTERM ends the process
			slog.Error("the service failed; starting it again", "err", err)
			time.Sleep(time.Second)
			_ = syscall.Exec(os.Args[0], os.Args, os.Environ())
		}
		return
	}
	if err := run(ctx, *rounds); err != nil {
		fmt.Fprintln(os.Stderr, "chaos:", err)
		os.Exit(1) //nolint:gocritic // stop has nothing left to do
	}
}

func run(ctx context.Context, rounds int) error {
	log, err := os.Create(filepath.Join(os.TempDir(), "chaos.log"))
	if err != nil {
		return err
	}
	defer func() { _ = log.Close() }()
	fmt.Println("the services log to", log.Name())
	slog.SetLogLoggerLevel(slog.LevelWarn)
	faults := new(expvar.Map)
	server := &database{faults: faults}
	defer server.close()
	if err := server.open(); err != nil {
		return err
	}
	url := pgserver.PrimaryURL(server.primary, server.standby)
	if err := os.Setenv(postgresURL, url); err != nil {
		return err
	}
	db, err := pgxpool.New(ctx, url)
	if err != nil {
		return err
	}
	defer db.Close()
	if err := postgres.Migrate(ctx, db); err != nil {
		return err
	}
	if _, err := db.Exec(ctx, "create table effect (shop text, handler text, order_id int, label_id text, is_misdelivered bool, position bigserial)"); err != nil {
		return err
	}
	var shops []*shop
	for name := range brokers.Keyed {
		s, err := openShop(ctx, db, log, faults, name)
		if err != nil {
			return err
		}
		shops = append(shops, s)
	}
	began := time.Now()
	for round := range rounds {
		if err := disturb(ctx, server, shops); err != nil {
			return err
		}
		db.Reset()
		settled, settledCtx := errgroup.WithContext(ctx) // the first commits are slow
		settled.Go(server.delayCommits)
		for _, s := range shops {
			settled.Go(func() error { return s.settle(settledCtx) })
		}
		if err := settled.Wait(); err != nil {
			return err
		}
		kills, sum := int64(0), int64(0)
		for _, s := range shops {
			kills += s.kills.Load()
		}
		faults.Do(func(fault expvar.KeyValue) { sum += fault.Value.(*expvar.Int).Value() })
		fmt.Printf("%d of %d rounds in %v: %d kills, %d faults of servers %v\n\n", round+1, rounds, time.Since(began).Round(time.Second), kills, sum, faults)
	}
	return nil
}

// disturb lets the faults of a round happen, while orders come in.
func disturb(ctx context.Context, server *database, shops []*shop) error {
	faultsCtx, cancel := context.WithTimeout(ctx, disturbance)
	defer cancel()
	faults, faultsCtx := errgroup.WithContext(faultsCtx)
	over := make(chan struct{})
	var load sync.WaitGroup
	for _, s := range shops {
		load.Go(func() { s.order(ctx, over) })
		for range instances {
			faults.Go(func() error { return s.disturb(faultsCtx) })
		}
		faults.Go(func() error { return s.restartBroker(faultsCtx) })
	}
	faults.Go(func() error { return server.disturb(faultsCtx) })
	err := faults.Wait()
	close(over)
	load.Wait()
	return err
}
