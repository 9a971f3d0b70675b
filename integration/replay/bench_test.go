package replay_test

import (
	"context"
	"fmt"
	"runtime"
	"runtime/metrics"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/killtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
	"github.com/watermill-idempotency/idempotency/internal/wait"
	"github.com/watermill-idempotency/idempotency/kafkamessage"
	"github.com/watermill-idempotency/idempotency/postgres"
	"github.com/watermill-idempotency/idempotency/replay"
)

const insertLabel = "insert into label (event_id, cents) values ($1, $2)"

// BenchmarkReplay replays events of 1 KiB from three partitions. Each inserts a row into a table that has no index on
// event_id. It reports the seconds of each step, the largest live heap, and the time per event relative to a plain
// transaction with the same insert.
func BenchmarkReplay(b *testing.B) {
	for _, events := range []int{100_000, 1_000_000} {
		b.Run(fmt.Sprint("events=", events), func(b *testing.B) {
			config := pgtest.Config(b, 6)
			config.ConnConfig.Database = pgtest.Database(b, "")
			pool := pgtest.Open(b, config)
			killtest.Must(pool.Exec(b.Context(), "create table label (id bigint generated always as identity primary key, event_id text, cents int)"))

			topic := killtest.NewName()
			addresses := strings.Split(servers.Address(b, servers.Kafka), ",")
			fillTopic(b, addresses, topic, events)
			store := killtest.Must(postgres.Open(b.Context(), pool))

			newRouter := func() (*message.Router, message.Subscriber) {
				broker, sub, err := kafkamessage.NewPubSub(kafkamessage.Config{Brokers: addresses})
				require.NoError(b, err)
				require.NoError(b, broker.Close())

				router := message.NewDefaultRouter(watermill.NopLogger{})
				killtest.Must(idempotency.New(store, idempotency.WithSubscriberPrefix(topic+"."))).Install(router)
				return router, sub
			}
			count := func(condition string) (n int) {
				require.NoError(b, pool.QueryRow(b.Context(), "select count(*) from label where "+condition).Scan(&n))
				return n
			}

			// The bad release uses batches, only because that's quicker.
			router, sub := newRouter()
			idempotency.AddOrderedBatchHandler(router, "label", topic, sub, func(messages []*message.Message) error {
				var ids []string
				for _, msg := range messages {
					ids = append(ids, msg.UUID)
				}
				_, err := store.DB().Exec(messages[0].Context(), "insert into label (event_id, cents) select unnest($1::text[]), 100", ids)
				return err
			})
			go func() {
				for count("true") < events {
					wait.Sleep(b.Context(), time.Second)
				}
				_ = router.Close()
			}()
			require.NoError(b, router.Run(b.Context()))

			var since time.Time
			require.NoError(b, pool.QueryRow(b.Context(), "select min(claimed_at) from idempotency_claim").Scan(&since))
			router, sub = newRouter()
			router.AddConsumerHandler("label", topic, sub, func(msg *message.Message) error {
				_, err := store.DB().Exec(msg.Context(), insertLabel, msg.UUID, 1)
				return err
			})

			steps := stepTimes{}
			peak := watchHeap(b.Context())
			began := time.Now()
			args := []string{topic + ".label", "--since", since.Format(time.RFC3339Nano), "--table", "label", "--yes"}
			require.NoError(b, replay.Run(b.Context(), router, args, nil, steps))
			took := time.Since(began)

			require.Equal(b, []int{events, events}, []int{count("true"), count("cents = 1")})
			b.ReportMetric(peak()/(1<<20), "heap-MiB")
			b.ReportMetric(took.Seconds(), "total-s")
			b.ReportMetric(steps["Checking"].Sub(began).Seconds(), "search-s")
			b.ReportMetric(steps["Undoing"].Sub(steps["Checking"]).Seconds(), "plan-s")
			b.ReportMetric(time.Since(steps["Undoing"]).Seconds(), "undo+run-s")
			b.ReportMetric(took.Seconds()/float64(events)/plainTransaction(b, pool).Seconds(), "x-plain")
		})
	}
}

func fillTopic(b *testing.B, addresses []string, topic string, events int) {
	b.Helper()

	config := kafka.DefaultSaramaSyncPublisherConfig()
	config.Version = sarama.V2_8_0_0
	admin := killtest.Must(sarama.NewClusterAdmin(addresses, config))
	require.NoError(b, admin.CreateTopic(topic, &sarama.TopicDetail{NumPartitions: 3, ReplicationFactor: 1}, false))
	b.Cleanup(func() {
		require.NoError(b, admin.DeleteTopic(topic))
		require.NoError(b, admin.Close())
	})

	producer := killtest.Must(sarama.NewSyncProducer(addresses, config))
	defer func() { require.NoError(b, producer.Close()) }()

	var records []*sarama.ProducerMessage
	for i := range events {
		payload := fmt.Appendf(nil, `{"Number":%d,"Note":"%s"}`, i, strings.Repeat("x", 1000))
		record := killtest.Must(kafka.DefaultMarshaler{}.Marshal(topic, message.NewMessage(watermill.NewUUID(), payload)))
		record.Key = sarama.StringEncoder(strconv.Itoa(i % 1000))

		if records = append(records, record); len(records) == 500 || i == events-1 {
			require.NoError(b, producer.SendMessages(records))
			records = nil
		}
	}
}

// stepTimes records when the command printed each line, by its first word.
type stepTimes map[string]time.Time

func (s stepTimes) Write(line []byte) (int, error) {
	word, _, _ := strings.Cut(string(line), " ")
	s[word] = time.Now()
	return len(line), nil
}

// watchHeap returns a function that stops the watch, and returns the largest live heap in bytes.
func watchHeap(ctx context.Context) (stop func() float64) {
	runtime.GC()
	ctx, cancel := context.WithCancel(ctx)

	var peak uint64
	var wg sync.WaitGroup
	wg.Go(func() {
		sample := []metrics.Sample{{Name: "/gc/heap/live:bytes"}}
		for wait.Sleep(ctx, 50*time.Millisecond) {
			metrics.Read(sample)
			peak = max(peak, sample[0].Value.Uint64())
		}
	})
	return func() float64 {
		cancel()
		wg.Wait()
		return float64(peak)
	}
}

func plainTransaction(b *testing.B, pool *pgxpool.Pool) time.Duration {
	b.Helper()
	const n = 20_000

	began := time.Now()
	for range n {
		require.NoError(b, pgx.BeginFunc(b.Context(), pool, func(tx pgx.Tx) error {
			_, err := tx.Exec(b.Context(), insertLabel, watermill.NewUUID(), 1)
			return err
		}))
	}
	return time.Since(began) / n
}
