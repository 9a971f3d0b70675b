//go:build !docs

package docs

import (
	"database/sql"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/IBM/sarama"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/examples/internal/brokertest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/commandtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/manualtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
	"github.com/watermill-idempotency/idempotency/internal/testkit/tooltest"
)

// These are the beginnings of the lines in the service before which the code of pages goes.
const (
	beforeOtherMiddleware = "router.AddMiddleware(poisonQueue)"
	beforeRepositories    = "db := "
	beforeHandlers        = "handle := "
	beforeEndOfHandler    = "return misbehave("
	beforeRun             = "check(router.Run("
)

// firstInstall identifies the code that protects the first handler of an existing service.
const firstInstall = "idempotency.WithRetries(0))\nidem.Install(router, "

var (
	topics = []string{"orders", "prices", "labels", "notices", "views"}

	// mayFail matches a statement whose error a page leaves to the reader.
	mayFail = regexp.MustCompile(`(?m)^(\w+, )+err := .*(\n\t.*)*(\n\}.*)?`)
)

// service is a program that a test edits as a reader of the manual would.
type service struct {
	t             *testing.T
	code, options string
	// name is that of the service's schema, and the prefix of its topics, consumer groups and subscriber IDs.
	name     string
	address  string
	env      []string
	db       *sql.DB
	client   sarama.Client
	producer sarama.SyncProducer
}

func newServiceFrom(t *testing.T, file string) *service {
	t.Helper()
	s := &service{t: t, name: pgtest.Schema(t), address: freeAddress(t)}
	database, brokers := pgtest.URL(t)+"&search_path="+s.name, servers.Address(t, servers.Kafka)
	s.env, s.db = []string{"DATABASE_URL=" + database, "KAFKA_BROKERS=" + brokers}, commandtest.OpenDB(t, "pgx", database)
	s.code = readFile(t, file)

	for _, topic := range topics {
		brokertest.AwaitKafkaTopic(t, s.name+topic)
	}
	config := sarama.NewConfig()
	config.Producer.Return.Successes, config.Producer.Partitioner = true, sarama.NewManualPartitioner
	var err error
	s.client, err = sarama.NewClient(strings.Split(brokers, ","), config)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, s.client.Close()) })
	s.producer, err = sarama.NewSyncProducerFromClient(s.client)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, s.producer.Close()) })
	return s
}

// block returns the manual's Go code that contains all the texts, with its errors checked.
func (s *service) block(texts ...string) string {
	s.t.Helper()
	return mayFail.ReplaceAllString(manualtest.Block(s.t, "go", texts...), "$0\ncheck(err)")
}

// excerpt is like block, for code that several pages show.
func (s *service) excerpt(page, text string) string {
	s.t.Helper()
	blocks := manualtest.Blocks(s.t, "go", text)
	at := slices.IndexFunc(blocks, func(block manualtest.CodeBlock) bool { return block.Page == page })
	require.GreaterOrEqual(s.t, at, 0, "%s has no code with %q", page, text)
	return mayFail.ReplaceAllString(blocks[at].Code, "$0\ncheck(err)")
}

func (s *service) insert(before, code string) {
	s.t.Helper()
	s.replace(before, code+"\n"+s.line(before))
}

func (s *service) replace(beginning, code string) {
	s.t.Helper()
	s.code = strings.Replace(s.code, s.line(beginning), code, 1)
}

func (s *service) line(beginning string) string {
	s.t.Helper()
	match := regexp.MustCompile(`(?m)^\t*(` + regexp.QuoteMeta(beginning) + `.*)`).FindStringSubmatch(s.code)
	require.NotNil(s.t, match, "no line of the service begins with %q", beginning)
	return match[1]
}

// build compiles the service as it is now.
func (s *service) build() program {
	s.t.Helper()
	own := []string{`"shipping`, `"` + s.name, "localhost:8081", s.address}
	for _, topic := range topics {
		own = append(own, `"`+topic+`"`, `"`+s.name+topic+`"`)
	}
	code := strings.Replace(s.code, "idempotency.New(store,", "idempotency.New(store,\n"+s.options, 1)
	code = strings.Replace(code, "import (", newOverlay(s.t).importsFor(code)+"import (", 1)
	return build(s.t, strings.NewReplacer(own...).Replace(code))
}

// migrate runs the manual's commands in a project that has one migration.
func (s *service) migrate() {
	s.t.Helper()
	path := []string{filepath.Dir(commandtest.Build(s.t).Program), filepath.Dir(tooltest.GolangMigrate(s.t, "postgres")), os.Getenv("PATH")}
	commands := manualtest.Block(s.t, "sh", "idempotency write-migrations --outbox", "migrate -path")
	cmd := exec.CommandContext(s.t.Context(), "sh", "-ec", "mkdir -p db/migrations; echo 'select 1' > db/migrations/000001_shop.up.sql\n"+commands)
	cmd.Dir, cmd.Env = s.t.TempDir(), append([]string{"PATH=" + strings.Join(path, ":")}, s.env...)
	out, err := cmd.CombinedOutput()
	require.NoError(s.t, err, "%s", out)
	require.Contains(s.t, string(out), "000002_idempotency.up.sql")
}

// send publishes an event about an order, with further metadata as pairs of name and value. All events share one partition.
func (s *service) send(topic, order string, metadata ...string) {
	s.t.Helper()
	s.publish(topic, order, topic+"/"+order, order, metadata...)
}

// publish is like send, for a test that chooses the event ID and payload.
func (s *service) publish(topic, order, eventID, payload string, metadata ...string) {
	s.t.Helper()
	record := &sarama.ProducerMessage{Topic: s.name + topic, Key: sarama.StringEncoder(order), Value: sarama.StringEncoder(payload)}
	metadata = append(metadata, "event_id", eventID, "order_id", order)
	for i := 0; i < len(metadata); i += 2 {
		record.Headers = append(record.Headers, sarama.RecordHeader{Key: []byte(metadata[i]), Value: []byte(metadata[i+1])})
	}
	_, _, err := s.producer.SendMessage(record)
	require.NoError(s.t, err)
}

func (s *service) exec(statement string) {
	s.t.Helper()
	_, err := s.db.ExecContext(s.t.Context(), statement)
	require.NoError(s.t, err)
}

// query returns a function that reads one text from the database.
func (s *service) query(statement string) func() string {
	return func() (text string) {
		require.NoError(s.t, s.db.QueryRowContext(s.t.Context(), statement).Scan(&text))
		return text
	}
}
