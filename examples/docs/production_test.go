//go:build !docs

package docs

import (
	"database/sql"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/IBM/sarama"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/examples/internal/brokertest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/commandtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
	"github.com/watermill-idempotency/idempotency/internal/testkit/tooltest"
)

const productionPage = "docs/guides/production.md"

// TestProduction follows the page, with a schema, a topic and a consumer group of its own.
func TestProduction(t *testing.T) {
	t.Parallel()
	name, env, db := prepareProduction(t)
	send := newProducer(t, name)
	change := func(statement string) {
		_, err := db.ExecContext(t.Context(), statement)
		require.NoError(t, err)
	}
	labels := labelsIn(t, db)
	run := build(t, productionPage, strings.NewReplacer(`"orders"`, `"`+name+`"`, `"shipping"`, `"`+name+`"`, "MaxConns = 13", "MaxConns = 2"))
	address := freeAddress(t)
	_, stop := run(append(env, "INTERNAL_ADDR="+address))
	awaitAnswer := func(path, want string) {
		await.True(t, func() bool { return regexp.MustCompile(want).MatchString(get(t, address+path)) }, "%s lacks %s", path, want)
	}

	send("O-104", "O-104", "broken", "O-105")
	await.Value(t, "O-104 O-105", labels)
	awaitAnswer("/idempotency/", `order-placed/broken`)
	require.NotContains(t, get(t, address+"/idempotency/"), "Discard")
	awaitAnswer("/metrics", `idempotency_attempts_total\{.*"duplicate".*\} 1`)
	awaitAnswer("/health", `^200`)

	change("alter table idempotency_claim rename to away")
	send("O-106")
	awaitAnswer("/health", `(?s)^503.*create-label.*idempotency_claim`)
	change("alter table away rename to idempotency_claim")
	await.Value(t, "O-104 O-105 O-106", labels)
	awaitAnswer("/health", `^200`)

	// A hanging handler occupies all connections that events may have.
	lock, err := db.BeginTx(t.Context(), nil)
	require.NoError(t, err)
	defer func() { _ = lock.Rollback() }()
	_, err = lock.ExecContext(t.Context(), "lock table label")
	require.NoError(t, err)
	send("O-107", "O-108")
	await.True(t, func() (isWaiting bool) {
		require.NoError(t, db.QueryRowContext(t.Context(), "select count(*) > 0 from pg_locks where relation = 'label'::regclass and not granted").Scan(&isWaiting))
		return isWaiting
	})
	awaitAnswer("/idempotency/", `order-placed/broken`)
	awaitAnswer("/metrics", `\nidempotency_parked`)

	stop()
}

// TestProductionWithASecondHandler adds the line of the page to the program. Both handlers write a label for each order.
func TestProductionWithASecondHandler(t *testing.T) {
	t.Parallel()
	name, env, db := prepareProduction(t)
	send := newProducer(t, name)
	own := []string{`"orders"`, `"` + name + `"`, `subscribe("shipping`, `subscribe("` + name, ", handle)", ", createLabel(store.DB()))"}
	second := strings.NewReplacer(own...).Replace(fence.FindAllStringSubmatch(pages(t)[productionPage], -1)[1][1])
	run := build(t, productionPage, strings.NewReplacer(append(own, "\t// 6.", second+"\t// 6.")...))
	_, stop := run(append(env, "INTERNAL_ADDR="+freeAddress(t)))

	send("O-1", "O-2", "O-3", "O-4")

	await.Value(t, "O-1 O-1 O-2 O-2 O-3 O-3 O-4 O-4", labelsIn(t, db))
	stop()
}

// prepareProduction migrates a new schema, whose name also serves for the topic and the consumer group.
func prepareProduction(t *testing.T) (name string, env []string, db *sql.DB) {
	t.Helper()
	name = pgtest.Schema(t)
	database := pgtest.URL(t) + "&search_path=" + name
	env = []string{"DATABASE_URL=" + database, "KAFKA_BROKERS=" + servers.Address(t, servers.Kafka)}
	migrateAsOnPage(t, env)
	return name, env, commandtest.OpenDB(t, "pgx", database)
}

// labelsIn returns a function that lists the order of each label.
func labelsIn(t *testing.T, db *sql.DB) func() string {
	t.Helper()
	return func() (orders string) {
		require.NoError(t, db.QueryRowContext(t.Context(), "select concat(string_agg(order_id, ' ' order by order_id)) from label").Scan(&orders))
		return orders
	}
}

func migrateAsOnPage(t *testing.T, env []string) {
	t.Helper()
	path := []string{filepath.Dir(commandtest.Build(t).Program), filepath.Dir(tooltest.GolangMigrate(t, "postgres")), os.Getenv("PATH")}
	cmd := exec.CommandContext(t.Context(), "sh", "-ec", regexp.MustCompile("mkdir [^`]*").FindString(pages(t)[productionPage]))
	cmd.Dir, cmd.Env = t.TempDir(), append(env, "PATH="+strings.Join(path, ":"))
	out, err := cmd.CombinedOutput()
	require.NoError(t, err, "%s", out)
	require.Contains(t, string(out), "000002_idempotency.up.sql")
}

// newProducer returns a function that sends the same records as the page does with kcat.
func newProducer(t *testing.T, topic string) (send func(orders ...string)) {
	t.Helper()
	brokertest.AwaitKafkaTopic(t, topic)
	producer, err := sarama.NewSyncProducer(strings.Split(servers.Address(t, servers.Kafka), ","), nil)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, producer.Close()) })
	return func(orders ...string) {
		for _, order := range orders {
			_, _, err := producer.SendMessage(&sarama.ProducerMessage{
				Topic: topic, Key: sarama.StringEncoder(order), Value: sarama.StringEncoder(order),
				Headers: []sarama.RecordHeader{{Key: []byte("event_id"), Value: []byte("order-placed/" + order)}},
			})
			require.NoError(t, err)
		}
	}
}

// get returns the status and the body of a response.
func get(t *testing.T, address string) string {
	t.Helper()
	request, err := http.NewRequestWithContext(t.Context(), http.MethodGet, "http://"+address, http.NoBody)
	require.NoError(t, err)
	response, err := http.DefaultClient.Do(request)
	require.NoError(t, err)
	defer func() { _ = response.Body.Close() }()
	body, err := io.ReadAll(response.Body)
	require.NoError(t, err)
	return response.Status + "\n" + string(body)
}

func freeAddress(t *testing.T) string {
	t.Helper()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	require.NoError(t, listener.Close())
	return listener.Addr().String()
}
