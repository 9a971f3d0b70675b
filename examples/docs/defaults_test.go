//go:build !docs

package docs

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/commandtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/manualtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
)

// growDefaults grows the service in testdata/defaults, and changes only what a page names.
func growDefaults(t *testing.T) {
	t.Parallel()
	r := &literalReader{reader: newReader(t, "defaults")}
	// A second pool is as far from the event's transaction as a second server, and its schema lets one view show all effects.
	second := pgtest.Schema(t)
	r.env = append(r.env, "SECOND_DATABASE_URL="+pgtest.URL(t)+"&search_path="+second)
	r.exec(strings.ReplaceAll(readFile(t, "testdata/defaults/schema.sql"), "second_schema", second))
	r.promised = map[string]int{"label": once, "count": once, "cache cleared": once}
	// These events are older than the service's group, which has no offsets for their partitions. They must never take effect.
	r.sendOrders("ancient")

	r.follow(r.check, []page{
		{"install", r.install},
		{"two-databases", r.splitHandler},
		{"emails", r.addEmails},
		{"payments", r.addPayments},
	})
}

// literalReader keeps each default that no page names.
type literalReader struct {
	*reader
	// mayRetry reports whether all writes of the handler have joined its transaction.
	mayRetry bool
}

func (r *literalReader) install() {
	r.insert("return kafka.NewSubscriber(", r.block("config.OverwriteSaramaConfig"))
	r.commitOffsets("shipping", "orders")
	r.commitOffsets("shipping", "prices")

	r.insert("secondDB := ", r.block(firstInstall))
	r.replace("store, err := ", r.block("orm.DB()"))
	r.code = strings.ReplaceAll(r.code, "if err := orm.", "if err := orm.WithContext(msg.Context()).")

	registerPlugin := manualtest.Find(r.t, `(orm\.\S+\.Use\(plugin\))`)
	r.replace("check(orm.Use(plugin))", "check("+registerPlugin+")")
}

func (r *literalReader) splitHandler() {
	r.replace("check(countOrders(", "")
	r.addHandler("count-orders", r.block("secondStore"))
	r.commitOffsets("shipping.count-orders", "orders")
	r.mayRetry = true
}

func (r *literalReader) addEmails() {
	r.insert(beforeHandlers, "pub := brokerPublisher\n"+r.excerpt("docs/guides/outbox.md", "outbox.Open("))
	r.code += r.block("func sendNotice") + notify
	r.code += `
		func sendEmail(_ context.Context, notice Notice) error {
			if notice.UserID == "broken-mailbox" {
				return errors.New("broken-mailbox hung up")
			}
			return record("email", notice.UserID)
		}
		`
	r.insert(beforeEndOfHandler, `if err := notify(msg.Context(), publisher, Notice{UserID: label.OrderID}); err != nil { return err }`)
	r.addHandler("send-notice", r.block(`"send-notice"`))
	r.promised["email"] = once

	// A recipient who can never be reached must not block everyone else's emails.
	r.publish("orders", "broken-mailbox", 0)
	r.expect("broken-mailbox", "label", "count")
}

// addPayments follows the row for a provider at which a second call does harm.
func (r *literalReader) addPayments() {
	forSQL := strings.NewReplacer("postgres.Pool", "*sql.DB", "db.Exec(", "db.ExecContext(")
	r.code += forSQL.Replace(r.block("func pay")) + r.block("func captureAtProvider")
	r.insert(beforeEndOfHandler, `if err := pay(msg.Context(), store.DB(), Payment{ID: label.OrderID}); err != nil { return err }`)
	r.replace("Repeat: 24", "")
	r.replace(`router.AddConsumerHandler("create-label"`, r.block(`"create-label"`, "parking.WithoutOrder()"))
	r.promised["charge"], r.promised["payment"] = once, once

	r.publish("orders", "broken-payment", 0)
	r.expect("broken-payment", "count", "charge")
}

// commitOffsets runs the manual's command for a consumer group with Kafka's own tool.
func (r *literalReader) commitOffsets(group, topic string) {
	command := manualtest.Find(r.t, `(?m)^kafka-consumer-groups\.sh (.* --group shipping .*--to-current.*)`)
	command = strings.Replace(command, "--group shipping", "--group "+group, 1)
	own := strings.NewReplacer("localhost:9092", servers.Address(r.t, servers.Kafka), "shipping", r.name, "--topic orders", "--topic "+r.name+topic)
	out := commandtest.KafkaConsumerGroups(r.t, r.t.TempDir()).Succeeds(r.t, "", strings.Fields(own.Replace(command))...)
	require.Contains(r.t, out, r.name+topic)
}

// check sends events both before and after the start, because a subscriber may miss either.
func (r *literalReader) check(program program, run string) {
	await := func(orders []string) {
		for _, order := range orders {
			r.expect(order, slices.Collect(maps.Keys(r.promised))...)
		}
		r.awaitEffects()
	}
	backlog := r.sendOrders(run + "-backlog")
	process := program.start(r.env)
	await(backlog)
	await(r.sendOrders(run))
	r.requireQuiet(process.stop())
}

// sendOrders sends one order twice to each partition.
func (r *literalReader) sendOrders(run string) (orders []string) {
	partitions, err := r.client.Partitions(r.name + "orders")
	require.NoError(r.t, err)
	require.Greater(r.t, len(partitions), 1)
	for _, partition := range partitions {
		order := fmt.Sprintf("O-%s-%d", run, partition)
		for _, topic := range []string{"orders", "orders", "prices"} {
			r.publish(topic, order, partition)
		}
		orders = append(orders, order)
	}
	return orders
}

// publish sends the record that Watermill makes by default, which has a UUID and no key.
func (r *literalReader) publish(topic, order string, partition int32) {
	msg := message.NewMessage(topic+"/"+order, []byte(order))
	if r.mayRetry {
		msg.Metadata.Set("fail_once", "yes")
	}
	record, err := kafka.DefaultMarshaler{}.Marshal(r.name+topic, msg)
	require.NoError(r.t, err)
	record.Partition = partition
	require.NoError(r.t, r.producer.SendMessages([]*sarama.ProducerMessage{record}))
}
