package incidents

import (
	"bufio"
	"cmp"
	"encoding/json"
	"fmt"
	"html"
	"io"
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/brokers"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/commandtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/manualtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/proctest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
	"github.com/watermill-idempotency/idempotency/operator"
	"github.com/watermill-idempotency/idempotency/postgres"
)

const scriptsDir = "../../docs/recovery"

// These texts tell the runbooks' blocks apart.
const (
	pauseHandler  = `idempotency pause "$HANDLER"`
	resumeHandler = `idempotency resume "$HANDLER"`
	retryHandler  = `idempotency retry-all "$HANDLER"`
	pausePrinter  = `idempotency pause "$DOWNSTREAM"`
	resumePrinter = `idempotency resume "$DOWNSTREAM"`
	skipEvent     = `idempotency skip "$HANDLER" "$EVENT_ID"`
	forgetSince   = `idempotency forget "$HANDLER" --since "$SINCE"`
	restoreBackup = "pg_restore --clean"
)

// runbookVariables are the values that the runbooks use as examples.
var runbookVariables = []string{"HANDLER=" + labels, "DOWNSTREAM=" + printLabels}

// shop is all that surrounds the service: its database, its topics, the payment provider and the tools of the person on call.
type shop struct {
	t       *testing.T
	name    string
	pool    *pgxpool.Pool
	kafka   sarama.Client
	command commandtest.Command
	// dir is the folder in which the person runs the blocks of the guides.
	dir string
	// providerStatus is the answer to payments.
	providerStatus atomic.Int32
	// sent has each event once, in the order of the producer.
	sent      []event
	positions map[string]string
	scrapes   []scrape
	// hasCrashed allows the outbox to publish a message again with the same UUID.
	hasCrashed bool
	// isSilent is true while the service answers no requests, and hasNoDatabase while nobody can connect to that.
	isSilent, hasNoDatabase bool
	// release removes the lock or other obstacle with which the incident began.
	release func()

	// These fields belong to the latest process.
	process *exec.Cmd
	log     *logtest.Log
	ended   <-chan struct{}
	// processedBefore counts the effects of earlier processes.
	processedBefore int
}

// newShop returns a shop whose service has had a healthy hour.
func newShop(t *testing.T, command commandtest.Command, r release) *shop {
	t.Helper()
	s := openShop(t, command)
	for _, table := range []string{"label", "history", "failure"} {
		s.exec("create table " + table + " (n serial, event_id text)")
	}
	s.start(cmp.Or(r, good))
	s.send(traffic("earlier", 10)...)
	s.requireEffects(nil, nil)
	s.pass(60, idle)
	return s
}

// openShop returns a shop that has no service yet.
func openShop(t *testing.T, command commandtest.Command) *shop {
	t.Helper()
	// In a shared database, the page would list the outboxes of other tests.
	s := &shop{t: t, name: pgtest.Database(t, ""), dir: copyScripts(t), positions: make(map[string]string)}
	database := must(url.Parse(pgtest.URL(t)))
	database.Path, database.ForceQuery = s.name, true
	s.pool = pgtest.Open(t, must(pgxpool.ParseConfig(database.String())))
	s.exec("create table payment (n serial, event_id text)")
	s.createTopics()
	s.providerStatus.Store(http.StatusOK)
	provider := httptest.NewServer(http.HandlerFunc(s.charge))
	t.Cleanup(provider.Close)
	s.command = command.With("DATABASE_URL="+database.String(), providerVariable+"="+provider.URL, nameVariable+"="+s.name)
	s.export(runbookVariables...)
	return s
}

func (s *shop) createTopics() {
	config := kafka.DefaultSaramaSyncPublisherConfig()
	config.Version, config.Admin.Timeout, config.Net.MaxOpenRequests = sarama.V2_1_0_0, await.Patience, 1
	var err error
	s.kafka, err = sarama.NewClient(strings.Split(servers.Address(s.t, servers.Kafka), ","), config)
	require.NoError(s.t, err)
	s.t.Cleanup(func() { require.NoError(s.t, s.kafka.Close()) })
	admin, err := sarama.NewClusterAdminFromClient(s.kafka)
	require.NoError(s.t, err)
	for topic, partitions := range map[string]int32{s.name + "-orders": 3, s.name + "-order": 1, s.name + "-labels": 1} {
		require.NoError(s.t, admin.CreateTopic(topic, &sarama.TopicDetail{NumPartitions: partitions, ReplicationFactor: 1}, false))
		require.NoError(s.t, brokers.AwaitLeaders(topic))
	}
}

func (s *shop) charge(w http.ResponseWriter, r *http.Request) {
	status := int(s.providerStatus.Load())
	if status == http.StatusOK {
		_, err := s.pool.Exec(r.Context(), "insert into payment (event_id) values ($1)", r.URL.Path[1:])
		check(err)
	}
	w.WriteHeader(status)
}

func (s *shop) start(r release, variables ...string) {
	s.process = proctest.Command(slices.Concat(s.command.Env, variables, []string{releaseVariable + "=" + string(r)})...)
	s.processedBefore = s.count("label") + s.count("history")
	s.log, s.ended = s.follow(s.process)
}

// follow starts a process, and records its output until it ends.
func (s *shop) follow(process *exec.Cmd) (*logtest.Log, <-chan struct{}) {
	log, ended := &logtest.Log{}, make(chan struct{})
	out := must(process.StdoutPipe())
	process.Stderr = process.Stdout
	require.NoError(s.t, process.Start())
	go func() {
		defer close(ended)
		for lines := bufio.NewScanner(out); lines.Scan(); {
			_, _ = log.Write(lines.Bytes())
		}
		_ = process.Wait()
	}()
	s.t.Cleanup(func() {
		_ = process.Process.Kill()
		<-ended
		s.t.Log(strings.Join(log.All(), "\n"))
		require.Empty(s.t, log.With("DATA RACE"))
		requireClean(s.t, strings.Join(log.All(), "\n"))
	})
	return log, ended
}

func (s *shop) restart(signal syscall.Signal, r release) {
	s.stop(signal)
	s.start(r)
}

func (s *shop) stop(signal syscall.Signal) {
	require.NoError(s.t, s.process.Process.Signal(signal))
	await.Receive(s.t, s.ended)
}

func (s *shop) send(events ...event) {
	producer, err := sarama.NewSyncProducerFromClient(s.kafka)
	require.NoError(s.t, err)
	records := make([]*sarama.ProducerMessage, len(events))
	for i, e := range events {
		msg := message.NewMessage(watermill.NewUUID(), must(json.Marshal(e)))
		msg.Metadata.Set(idempotency.EventIDMetadata, e.ID)
		msg.Metadata.Set("name", e.typeName())
		records[i] = must(kafka.DefaultMarshaler{}.Marshal(s.name+"-orders", msg))
		records[i].Key = sarama.StringEncoder(orderOf(e.ID))
	}
	require.NoError(s.t, producer.SendMessages(records))
	require.NoError(s.t, producer.Close())
	for i, e := range events {
		if s.positions[e.ID] == "" {
			s.positions[e.ID] = fmt.Sprintf("partition %d, offset %d", records[i].Partition, records[i].Offset)
			s.sent = append(s.sent, e)
		}
	}
}

// requireEffects waits for the service, and checks that each event has had each effect once and in order. The exceptions are the
// discarded events of the label handler, and events whose message is lost.
func (s *shop) requireEffects(discarded, unpublished []event) {
	s.t.Helper()
	processed := without(s.sent, discarded)
	s.awaitRows("history", s.sent)
	s.awaitRows("label", processed)
	s.awaitRows("payment", paid(processed))
	s.requirePublished(without(processed, unpublished))
}

func (s *shop) awaitRows(table string, want []event) {
	s.t.Helper()
	await.Value(s.t, len(want), func() int { return min(s.count(table), len(want)) }, table)
	var got []string
	require.NoError(s.t, s.pool.QueryRow(s.t.Context(), "select array_agg(event_id order by n) from "+table).Scan(&got))
	require.Equal(s.t, byOrder(ids(want)), byOrder(got), table)
}

func (s *shop) requirePublished(want []event) {
	s.t.Helper()
	var got []string
	seen := make(map[string]bool)
	for _, msg := range s.published() {
		if !seen[msg.UUID] || !s.hasCrashed {
			got = append(got, string(msg.Payload))
		}
		seen[msg.UUID] = true
	}
	require.Equal(s.t, byOrder(ids(want)), byOrder(got), "published messages")
}

// published waits until the outbox is empty, and returns all that the broker has got from it.
func (s *shop) published() (msgs []*message.Message) {
	s.t.Helper()
	await.Value(s.t, 0, func() int { return s.count("idempotency_outbox") })
	end, err := s.kafka.GetOffset(s.name+"-labels", 0, sarama.OffsetNewest)
	require.NoError(s.t, err)
	partition, err := must(sarama.NewConsumerFromClient(s.kafka)).ConsumePartition(s.name+"-labels", 0, 0)
	require.NoError(s.t, err)
	defer func() { require.NoError(s.t, partition.Close()) }()
	for range end {
		msgs = append(msgs, must(kafka.DefaultMarshaler{}.Unmarshal(await.Receive(s.t, partition.Messages()))))
	}
	return msgs
}

func (s *shop) count(table string) (n int) {
	require.NoError(s.t, s.pool.QueryRow(s.t.Context(), "select count(*) from "+table).Scan(&n))
	return n
}

func (s *shop) exec(statement string) {
	_, err := s.pool.Exec(s.t.Context(), statement)
	require.NoError(s.t, err)
}

// get returns a page of the service.
func (s *shop) get(path string) string {
	_, address, _ := strings.Cut(s.log.Await(s.t, listening), listening)
	res, err := http.DefaultClient.Do(must(http.NewRequestWithContext(s.t.Context(), http.MethodGet, address+path, http.NoBody)))
	require.NoError(s.t, err)
	defer func() { _ = res.Body.Close() }()
	return html.UnescapeString(string(must(io.ReadAll(res.Body))))
}

// overview returns the front page of the web UI. If the service is silent, it comes from another instance.
func (s *shop) overview() string {
	if !s.isSilent {
		return s.get("/idempotency/")
	}
	page := httptest.NewRecorder()
	ui := operator.Handler(must(postgres.New(s.t.Context(), s.pool)), nil)
	ui.ServeHTTP(page, httptest.NewRequestWithContext(s.t.Context(), http.MethodGet, "/", http.NoBody))
	return html.UnescapeString(page.Body.String())
}

// run runs the command, and confirms its question.
func (s *shop) run(args ...string) string {
	s.t.Helper()
	out := s.command.Succeeds(s.t, "yes\n", args...)
	s.t.Logf("$ idempotency %s\n%s", strings.Join(args, " "), out)
	requireClean(s.t, out)
	return out
}

// requireStatus checks that the overview has the patterns, both on the page and in the command. It returns the command's output.
func (s *shop) requireStatus(patterns ...string) string {
	s.t.Helper()
	return s.requireShown("", []string{"status"}, patterns)
}

// requireEvent is [shop.requireStatus] for the search for an event.
func (s *shop) requireEvent(id string, patterns ...string) {
	s.t.Helper()
	s.requireShown("?event="+url.QueryEscape(id), []string{"event", id}, patterns)
}

func (s *shop) requireShown(query string, args, patterns []string) string {
	s.t.Helper()
	page, out := s.get("/idempotency/"+query), s.run(args...)
	for _, pattern := range patterns {
		require.Regexp(s.t, pattern, out)
		require.Regexp(s.t, pattern, page)
	}
	return out
}

// runBlock runs the [shop.block] with the text, confirms its question, and returns its output.
func (s *shop) runBlock(text string, variables ...string) string {
	s.t.Helper()
	out, err := s.shell(s.block(text), "yes", variables...)
	require.NoError(s.t, err, out)
	return out
}

// block returns the manual's shell block with the text.
func (s *shop) block(text string) string {
	s.t.Helper()
	return manualtest.Block(s.t, "sh", text)
}

// copyScripts returns a working directory that holds the runbooks' scripts.
func copyScripts(t *testing.T) string {
	t.Helper()
	dir := t.TempDir()
	require.NoError(t, os.CopyFS(dir, os.DirFS(scriptsDir)))
	return dir
}

// export sets variables for all later blocks.
func (s *shop) export(variables ...string) { s.command = s.command.With(variables...) }

// writeFile creates a file in the working directory, and returns its name.
func (s *shop) writeFile(name, content string) string {
	require.NoError(s.t, os.WriteFile(filepath.Join(s.dir, name), []byte(content), 0o600))
	return name
}

// shell runs a block that may fail, and answers its question.
func (s *shop) shell(block, answer string, variables ...string) (string, error) {
	s.t.Helper()
	shell := s.command.With(variables...).With("PATH=" + filepath.Dir(s.command.Program) + ":" + os.Getenv("PATH"))
	shell.Program = "sh"
	out, err := shell.Run(s.t, answer+"\n", "-ec", `cd "$0"; `+block, s.dir)
	s.t.Logf("$ %s%s", block, out)
	return out, err
}

// find returns the first group of a pattern that must match.
func find(t *testing.T, pattern, text string) string {
	t.Helper()
	require.Regexp(t, pattern, text)
	return regexp.MustCompile(pattern).FindStringSubmatch(text)[1]
}
