package bench

import (
	"crypto/sha256"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/brokers"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
)

// batches has a batch handler. Its turns are so many times as long, because one turn of the others would be a single batch.
func (w work) batches(b *testing.B, name string, size, times int) contender {
	b.Helper()
	db, writeAll := w.open(b, mostAtOnce)
	errBad := idempotency.Permanent(errors.New("bad event"))
	handle := func(msgs []*message.Message) error {
		ids := make([]string, len(msgs))
		for i, msg := range msgs {
			if n, _ := strconv.Atoi(msg.UUID); w.badEvery > 0 && n%w.badEvery == 0 {
				return errBad
			}
			if ids[i] = msg.UUID; w.wait > 0 {
				<-time.After(w.wait)
			}
		}
		_, err := db.store.DB().Exec(msgs[0].Context(), writeAll, ids)
		return err
	}
	return longer(times, serveWith(b, fmt.Sprint(name, "-", size), brokers.Kafka(1, size), times*kafkaTurn,
		func(router *message.Router, topic string, subscriber message.Subscriber) {
			router.AddMiddleware(middleware.NewIgnoreErrors([]error{errBad}).Middleware)
			protected(b, db.store)(router)
			idempotency.AddBatchHandler(router, "create-labels", topic, subscriber, handle)
		}))
}

// batchesByHand has no router. It reads records from Sarama and claims them with one statement, and it handles no failure.
func (w work) batchesByHand(b *testing.B, size, times int) contender {
	b.Helper()
	db, writeAll := w.open(b, 1)
	topic, unused := fill(b, brokers.Kafka(1, 0), times*kafkaTurn)
	require.NoError(b, unused.Close())
	consumer, err := sarama.NewConsumer(strings.Split(servers.Address(b, servers.Kafka), ","), nil)
	require.NoError(b, err)
	partition, err := consumer.ConsumePartition(topic, 0, sarama.OffsetOldest)
	require.NoError(b, err)
	b.Cleanup(func() { require.NoError(b, errors.Join(partition.Close(), consumer.Close())) })
	claim := "insert into " + db.schema + `.idempotency_claim (subscriber_id, topic, event_id, fingerprint)
		select 'shipping', $1, * from unnest($2::text[], $3::bytea[]) on conflict do nothing returning event_id`

	return longer(times, contender{fmt.Sprint("by-hand-", size), func(events int) time.Duration {
		began := time.Now()
		for range events / size {
			ids, fingerprints := make([]string, size), make([][]byte, size)
			for i := range size {
				msg, err := kafka.DefaultMarshaler{}.Unmarshal(<-partition.Messages())
				require.NoError(b, err)
				sum := sha256.Sum256(msg.Payload)
				ids[i], fingerprints[i] = msg.UUID, sum[:]
			}
			require.NoError(b, pgx.BeginFunc(b.Context(), db.pool, func(tx pgx.Tx) error {
				// CollectRows returns the error.
				rows, _ := tx.Query(b.Context(), claim, topic, ids, fingerprints)
				claimed, err := pgx.CollectRows(rows, pgx.RowTo[string])
				if err == nil {
					_, err = tx.Exec(b.Context(), writeAll, claimed)
				}
				return err
			}))
		}
		return time.Since(began)
	}})
}

// longer gives a contender more events in each turn, and returns its time for the usual number.
func longer(times int, c contender) contender {
	return contender{c.name, func(events int) time.Duration { return c.take(times*events) / time.Duration(times) }}
}
