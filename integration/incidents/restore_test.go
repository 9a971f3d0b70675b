package incidents

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/commandtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
	"github.com/watermill-idempotency/idempotency/postgres"
)

func backupIsRestored(s *shop) {
	since := s.now()
	corrected, discarded, parkedLater := withNumericZip(201), withNumericZip(202), withNumericZip(203)
	skipped, unanswered := newEvent(204, "placed"), newEvent(205, "placed")
	unanswered.IsPaid = true
	unpublished, lost := traffic("unpublished", 5), append(traffic("lost", 40), unanswered)

	// The backup has two parked events, one behind each, and messages in its outbox.
	s.get("/broker/down")
	s.send(append(unpublished, corrected, newEvent(201, "packed"), discarded, newEvent(202, "packed"))...)
	s.awaitCount("idempotency_parked", 4)
	s.awaitCount("idempotency_outbox", len(unpublished))
	s.backUp()

	s.get("/broker/up")
	s.correct(corrected)
	s.run("discard-parked", labels, discarded.ID)
	s.run("skip", labels, skipped.ID)
	s.send(append(lost, skipped, parkedLater)...)
	s.requireEffects([]event{discarded, skipped, parkedLater}, nil)
	s.awaitCount("idempotency_parked", 1)

	s.stop(syscall.SIGTERM)
	// The person knows that this call was made, and has to look up its answer.
	s.exec("update idempotency_call set answer = null where key = '" + unanswered.ID + "'")
	require.Regexp(s.t, `^(COPY \d+\n){4}$`, s.runBlock("restore-save.sql", "SAVE_FROM="+since))
	repairs := string(must(os.ReadFile(filepath.Join(s.dir, "saved", "repairs.csv"))))
	s.runBlock(restoreBackup)
	_, err := s.shell(s.block("restore-save.sql"), "", "SAVE_FROM="+since)
	require.Error(s.t, err, "a second export must not overwrite the calls")
	require.Equal(s.t, 10+len(unpublished), s.count("label"))
	s.runBlock("restore-calls.sql")
	s.run("executed", capture.Name, unanswered.ID, "true")
	// This is the way of a person who has no discards.csv. [chainIsRestored] uses that file.
	for _, e := range []event{discarded, skipped} {
		require.Contains(s.t, repairs, e.ID)
		s.runBlock(skipEvent, "EVENT_ID="+e.ID)
	}
	s.correct(corrected)
	s.rewind(s.name+labels, s.name+"-orders", since)
	s.rewind(s.name+history, s.name+"-orders", since)
	s.start(good)

	s.awaitRows("label", without(s.sent, []event{discarded, skipped, parkedLater}))
	s.awaitCount("idempotency_parked where event_id = '"+parkedLater.ID+"'", 1)
	s.correct(parkedLater)
	processed := without(s.sent, []event{discarded, skipped})
	s.awaitRows("history", s.sent)
	s.awaitRows("label", processed)
	s.awaitRows("payment", paid(processed))
	copies, effects := s.track()
	for _, e := range slices.Concat(unpublished, lost, []event{corrected}) {
		require.GreaterOrEqual(s.t, copies[e.ID], 2, e.ID)
	}
	require.Equal(s.t, byOrder(ids(processed)), byOrder(effects), "effects in the next service")
	// The retry of a parked event gives its message the ID that a first attempt would.
	for _, msg := range s.published() {
		require.Equal(s.t, idempotency.ShortKey(labels+"\x00"+string(msg.Payload)+"\x00label-created"), msg.Metadata.Get(idempotency.EventIDMetadata))
	}
	require.Equal(s.t, "0\n", s.runBlock("restore-check.sql"))
	s.requireCalm()
}

// withNumericZip returns a paid event that the label handler parks.
func withNumericZip(order int) event {
	e := newEvent(order, "placed")
	e.Zip, e.IsPaid = []byte("10115"), true
	return e
}

func (s *shop) correct(e event) {
	e.Zip = fmt.Appendf(nil, "%q", e.Zip)
	s.command.Succeeds(s.t, string(must(json.Marshal(e))), "correct", "--yes", labels, e.ID, "-")
}

func (s *shop) awaitCount(table string, want int) {
	s.t.Helper()
	await.Value(s.t, want, func() int { return s.count(table) }, table)
}

// backUp leaves out the payments, because they belong to the provider.
func (s *shop) backUp() {
	dump := s.command
	dump.Program = "pg_dump"
	dump.Succeeds(s.t, "", "--format=custom", "--exclude-table=payment*", "--file", filepath.Join(s.dir, "backup.dump"), s.pool.Config().ConnString())
}

// now returns the database's time in the form of the guides.
func (s *shop) now() string {
	var now time.Time
	require.NoError(s.t, s.pool.QueryRow(s.t.Context(), "select now()").Scan(&now))
	return asInGuides(now)
}

func asInGuides(t time.Time) string { return t.UTC().Format("2006-01-02T15:04:05.000Z") }

// buildTools builds the command, and puts Kafka's own tool beside it.
func buildTools(t *testing.T) commandtest.Command {
	t.Helper()
	command := commandtest.Build(t)
	commandtest.KafkaConsumerGroups(t, filepath.Dir(command.Program))
	return command
}

// rewind runs the runbook's block until it prints new offsets, because the tool also succeeds while the group is active.
func (s *shop) rewind(group, topic, to string) {
	s.t.Helper()
	await.True(s.t, func() bool {
		out := s.runBlock(`--to-datetime "$REWIND_TO"`, "KAFKA_BROKERS="+servers.Address(s.t, servers.Kafka), "GROUP="+group, "TOPIC="+topic, "REWIND_TO="+to)
		return strings.Contains(out, topic+" ")
	})
	for _, commit := range s.commits(group, topic) {
		require.Empty(s.t, commit.Metadata, "the list of finished events")
	}
}

// commits returns what a group has committed for each partition.
func (s *shop) commits(group, topic string) map[int32]*sarama.OffsetFetchResponseBlock {
	partitions := map[string][]int32{topic: must(s.kafka.Partitions(topic))}
	return must(must(sarama.NewClusterAdminFromClient(s.kafka)).ListConsumerGroupOffsets(group, partitions)).Blocks[topic]
}

// track gives all published messages to the next service, which has its own tables and the default options.
func (s *shop) track() (copies map[string]int, effects []string) {
	pool := pgtest.Pool(s.t, 2)
	schema := pgtest.Schema(s.t)
	store := must(postgres.Open(s.t.Context(), pool, postgres.WithSchema(schema)))
	must(pool.Exec(s.t.Context(), "create table "+schema+".parcel (n serial, label text)"))
	handle := must(idempotency.New(store, idempotency.WithSubscriberID("tracking.add-parcel"))).Middleware(func(msg *message.Message) ([]*message.Message, error) {
		_, err := store.DB().Exec(msg.Context(), "insert into "+schema+".parcel (label) values ($1)", string(msg.Payload))
		return nil, err
	})
	copies = make(map[string]int)
	for _, msg := range s.published() {
		copies[string(msg.Payload)]++
		_, err := handle(msg)
		require.NoError(s.t, err)
	}
	require.NoError(s.t, pool.QueryRow(s.t.Context(), "select array_agg(label order by n) from "+schema+".parcel").Scan(&effects))
	return copies, effects
}
