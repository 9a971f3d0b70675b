package outbox_test //nolint:testableexamples // The example needs PostgreSQL, so a test calls runJob instead.

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"log"
	"os"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	_ "github.com/jackc/pgx/v5/stdlib"

	"github.com/watermill-idempotency/idempotency/outbox"
)

// A one-off job may store more messages than Shutdown can send in five seconds. Unless a
// long-running service forwards the same outbox, have the job wait for the outbox to empty. To share
// a service's outbox, the job also needs outbox.WithOwner.
//
// Backlog doesn't count delayed messages. If the job publishes any, they only go out on time if a
// long-running service forwards the same outbox with WithDelays.
func Example_oneOffJob() {
	var broker message.Publisher // Use your broker's publisher.

	db, err := sql.Open("pgx", os.Getenv("DATABASE_URL"))
	if err != nil {
		log.Fatal(err)
	}

	// The deadline makes the job fail instead of hanging if the broker stays down.
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Minute)
	err = runJob(ctx, db, broker, func(publisher message.Publisher) error {
		tx, err := db.BeginTx(ctx, nil)
		if err != nil {
			return err
		}
		defer func() { _ = tx.Rollback() }()

		report := message.NewMessageWithContext(outbox.InTx(ctx, tx), watermill.NewUUID(), []byte("nightly"))
		if err := publisher.Publish("reports", report); err != nil {
			return err
		}
		return tx.Commit()
	})
	cancel()
	if err != nil {
		log.Fatal(err)
	}
}

// runJob calls work, and returns once the broker has all the messages in the outbox. If ctx ends
// first, the next run forwards any that are left.
func runJob(
	ctx context.Context, pool *sql.DB, broker message.Publisher,
	work func(message.Publisher) error, opts ...outbox.Option,
) error {
	publisher, err := outbox.OpenPublisher(ctx, pool, broker, opts...)
	if err != nil {
		return err
	}
	publisher.Start(context.WithoutCancel(ctx), nil)
	defer func() { _ = publisher.Shutdown() }()

	box, err := outbox.New(ctx, pool, opts...)
	if err != nil {
		return err
	}
	return errors.Join(work(publisher), awaitEmpty(ctx, box))
}

func awaitEmpty(ctx context.Context, box *outbox.Outbox) error {
	for {
		messages, _, err := box.Backlog(ctx)
		if err != nil {
			return fmt.Errorf("messages may stay in the outbox: %w", err)
		}
		if messages == 0 {
			return nil
		}
		time.Sleep(200 * time.Millisecond)
	}
}
