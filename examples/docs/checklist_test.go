//go:build !docs

package docs

import (
	"os/exec"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/IBM/sarama"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/commandtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/manualtest"
)

const (
	productionExample = "../production/main.go"
	validOrder        = `{"Address": "Main Street 1"}`
	shippingLabels    = "select concat(string_agg(event_id, ' ' order by event_id)) from shipping_label"
)

// An excerpt may leave lines out, but must have the others as the example does, and in its order.
func TestPagesQuoteTheProductionExample(t *testing.T) {
	t.Parallel()
	lines := func(code string) (all []string) {
		for line := range strings.Lines(comment.ReplaceAllString(code, "")) {
			if line = strings.TrimSpace(line); line != "" {
				all = append(all, line)
			}
		}
		return all
	}
	excerpts := slices.DeleteFunc(manualtest.Blocks(t, "go"), func(block manualtest.CodeBlock) bool {
		isInREADME := block.Page == "README.md" && strings.Contains(block.Code, "NewPubSub")
		return block.Page != "docs/guides/production.md" && !isInREADME
	})

	require.NotEmpty(t, excerpts)
	for _, excerpt := range excerpts {
		rest := lines(readFile(t, productionExample))
		for _, line := range lines(excerpt.Code) {
			at := slices.Index(rest, line)
			require.GreaterOrEqual(t, at, 0, "%s:%d has %q", excerpt.Page, excerpt.Line, line)
			rest = rest[at+1:]
		}
	}
}

func TestProductionExample(t *testing.T) {
	t.Parallel()
	s := newServiceFrom(t, productionExample)
	service := s.build()
	process := service.start(s.env)

	// The second event of O-2 has to wait behind the malformed one.
	s.sendEvent("O-1/placed", validOrder)
	s.sendEvent("O-1/placed", validOrder)
	s.sendEvent("O-2/placed", "not JSON")
	s.sendEvent("O-2/moved", validOrder)
	s.sendEvent("O-3/placed", validOrder)

	s.awaitAnswer("/metrics", `idempotency_attempts_total\{.*"duplicate".*\} 1`)
	await.Value(t, "2", s.query("select count(*)::text from idempotency_parked"))
	await.Value(t, "O-1/placed O-3/placed", s.query(shippingLabels))
	s.awaitAnswer("/idempotency/", "O-2/placed")

	cli := commandtest.Build(t).With(s.env...)
	cli.Succeeds(t, validOrder, "correct", "--yes", s.name+".create-label", "O-2/placed", "-")
	await.Value(t, "O-1/placed O-2/moved O-2/placed O-3/placed", s.query(shippingLabels))

	// SIGTERM arrives while a handler waits for a lock, which the test releases right afterward.
	lock, err := s.db.BeginTx(t.Context(), nil)
	require.NoError(t, err)
	defer func() { _ = lock.Rollback() }()
	_, err = lock.ExecContext(t.Context(), "lock table shipping_label")
	require.NoError(t, err)
	s.sendEvent("O-4/placed", validOrder)
	await.Value(t, "1", s.query("select count(*)::text from pg_locks where relation = 'shipping_label'::regclass and not granted"))
	require.NoError(t, process.cmd.Process.Signal(syscall.SIGTERM))
	require.NoError(t, lock.Rollback())
	require.NoError(t, process.cmd.Wait(), readFile(t, process.log))

	// On a slow machine, the grace period may have run out. The next instance finishes the event then.
	process = service.start(s.env)
	s.sendEvent("O-1/placed", validOrder)
	s.sendEvent("O-5/placed", validOrder)
	await.Value(t, "O-1/placed O-2/moved O-2/placed O-3/placed O-4/placed O-5/placed", s.query(shippingLabels))
	await.Value(t, "0", s.query("select count(*)::text from idempotency_outbox"))
	log := strings.ReplaceAll(process.stop(), "idempotency: messages wait for", "the machine is slow")
	require.NotRegexp(t, "(ERROR|WARN) idempotency", log)

	require.ElementsMatch(t, []string{"O-1", "O-2", "O-2", "O-3", "O-4", "O-5"}, s.announcedOrders())
}

func TestRefusedLabelHoldsBackOnlyItsOrder(t *testing.T) {
	t.Parallel()
	s := newServiceFrom(t, productionExample)
	admin, err := sarama.NewClusterAdminFromClient(s.client)
	require.NoError(t, err)
	topic, maxBytes := s.name+"labels", "2000"
	require.NoError(t, admin.AlterConfig(sarama.TopicResource, topic, map[string]*string{"max.message.bytes": &maxBytes}, false))
	process := s.build().start(s.env)

	s.sendEvent("O-1/placed", `{"Address": "`+strings.Repeat("Long Street ", 500)+`"}`)
	s.sendEvent("O-1/moved", validOrder)
	s.awaitAnswer("/metrics", "^200")
	await.Value(t, "O-1/moved O-1/placed", s.query(shippingLabels))
	s.sendEvent("O-2/placed", validOrder)
	await.Value(t, "O-1/moved O-1/placed O-2/placed", s.query(shippingLabels))

	await.Value(t, "2", s.query("select count(*)::text from idempotency_outbox"))
	require.Equal(t, []string{"O-2"}, s.announcedOrders())
	process.stop()
}

func TestSendCommandFeedsTheProductionExample(t *testing.T) {
	t.Parallel()
	s := newServiceFrom(t, productionExample)
	process := s.build().start(s.env)
	s.code = readFile(t, "../production/send/main.go")
	send := exec.CommandContext(t.Context(), s.build().path(), "O-104", validOrder)
	send.Env = s.env

	out, err := send.CombinedOutput()

	require.NoError(t, err, "%s", out)
	s.awaitAnswer("/metrics", `idempotency_attempts_total\{.*"processed".*\} 1`)
	require.Equal(t, "order-placed/O-104", s.query(shippingLabels)())
	process.stop()
}

// The command runs beside an instance, so it must come before the HTTP server, whose port is taken.
func TestProductionExampleRebuildsItsTable(t *testing.T) {
	t.Parallel()
	s := newServiceFrom(t, productionExample)
	service := s.build()
	process := service.start(s.env)
	s.sendEvent("O-1/placed", validOrder)
	s.awaitAnswer("/metrics", `idempotency_attempts_total\{.*"processed".*\} 1`)
	s.exec("delete from shipping_label")
	replay := exec.CommandContext(t.Context(), service.path(),
		"replay", s.name+".create-label", "--rebuild", "--table", "shipping_label", "--yes")
	replay.Env = s.env

	out, err := replay.CombinedOutput()

	require.NoError(t, err, "%s", out)
	require.Equal(t, "O-1/placed", s.query(shippingLabels)())
	await.Value(t, "0", s.query("select count(*)::text from idempotency_outbox"))
	require.Equal(t, []string{"O-1"}, s.announcedOrders())
	process.stop()
}

// sendEvent publishes an event whose ID starts with its order's, as in "O-1/placed".
func (s *service) sendEvent(eventID, payload string) {
	s.t.Helper()
	order, _, _ := strings.Cut(eventID, "/")
	s.publish("orders", order, eventID, payload)
}

// announcedOrders returns the record key of every message in the topic of labels.
func (s *service) announcedOrders() []string {
	s.t.Helper()
	topic := s.name + "labels"
	partitions, err := s.client.Partitions(topic)
	require.NoError(s.t, err)
	consumer, err := sarama.NewConsumerFromClient(s.client)
	require.NoError(s.t, err)

	var orders []string
	for _, partition := range partitions {
		end, err := s.client.GetOffset(topic, partition, sarama.OffsetNewest)
		require.NoError(s.t, err)
		records, err := consumer.ConsumePartition(topic, partition, 0)
		require.NoError(s.t, err)
		for range end {
			orders = append(orders, string(await.Receive(s.t, records.Messages()).Key))
		}
		require.NoError(s.t, records.Close())
	}
	return orders
}
