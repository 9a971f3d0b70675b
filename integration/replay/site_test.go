package replay_test

import (
	"database/sql"
	"encoding/json"
	"fmt"
	"maps"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/brokers"
	"github.com/watermill-idempotency/idempotency/integration/internal/killtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
	"github.com/watermill-idempotency/idempotency/kafkamessage"
)

const customers = 7

// drill sends the same events to two sites, of which only one has the incident.
type drill struct {
	*site

	control  *site
	producer message.Publisher

	// orders is the number of good orders so far, which are numbered from 1.
	orders int
}

// site is one installation of the service, with its own database and topics.
type site struct {
	*killtest.Run

	service service
	db      *sql.DB
	live    *killtest.Process

	mu      sync.Mutex
	charges []string
}

func newDrill(t *testing.T, s service) *drill {
	t.Helper()
	r := killtest.Begin(t, 0)
	s.Brokers = strings.Split(servers.Address(t, servers.Kafka), ",")

	d := &drill{site: newSite(r, s), control: newSite(r, s), producer: killtest.Must(brokers.Keyed["kafka"].Publisher())}
	t.Cleanup(func() { require.NoError(t, d.producer.Close()) })
	d.control.deploy(fixed)
	return d
}

func newSite(r *killtest.Run, s service) *site {
	address := killtest.Must(url.Parse(pgtest.URL(r)))
	address.Path = pgtest.Database(r, "")
	db := r.Open("pgx", address.String())
	r.Exec(db, schema)

	s.Database, s.Prefix = address.String()+"&pool_max_conns=6", killtest.NewName()+"."
	for _, topic := range s.topics() {
		brokers.PubSubs["kafka"].Prepare(r.T, s.Prefix+topic)
	}
	return &site{Run: r, service: s, db: db}
}

func (s service) topics() []string {
	if s.IsShop {
		return []string{"orders", "payments", "deadlines"}
	}
	return []string{"orders", "labels", "cancellations", "dead"}
}

// sendOrders sends n new orders, and the first of them twice.
func (d *drill) sendOrders(n int) {
	var orders []order
	for range n {
		d.orders++
		orders = append(orders, order{Number: d.orders, Customer: d.orders % customers, Cents: d.orders})
	}
	d.send("orders", append(orders, orders[0])...)
}

func (d *drill) send(topic string, orders ...order) {
	for _, s := range []*site{d.site, d.control} {
		for _, o := range orders {
			require.NoError(d, d.producer.Publish(s.service.Prefix+topic, newEvent(o)))
		}
	}
}

func newEvent(o order) *message.Message {
	msg := message.NewMessage(watermill.NewUUID(), killtest.Must(json.Marshal(o)))
	msg.Metadata.Set(idempotency.EventIDMetadata, fmt.Sprint("order/", o.Number))
	msg.Metadata.Set(brokers.KeyMetadata, strconv.Itoa(o.Customer))
	return msg
}

// sendAborted sends an order in a transaction that's rolled back.
func (s *site) sendAborted(o order) {
	config := kafka.DefaultSaramaSyncPublisherConfig()
	config.Version, config.Net.MaxOpenRequests = sarama.V2_8_0_0, 1
	config.Producer.Idempotent, config.Producer.RequiredAcks = true, sarama.WaitForAll
	config.Producer.Transaction.ID, config.Producer.Transaction.Retry.Backoff = s.service.Prefix, 200*time.Millisecond
	producer := killtest.Must(sarama.NewSyncProducer(s.service.Brokers, config))
	record := killtest.Must(kafka.DefaultMarshaler{}.Marshal(s.service.Prefix+"orders", newEvent(o)))

	require.NoError(s, producer.BeginTxn())
	require.NoError(s, producer.SendMessages([]*sarama.ProducerMessage{record}))
	require.NoError(s, producer.AbortTxn())
	require.NoError(s, producer.Close())
}

// awaitOrders waits until both sites have taken every order through all its handlers but the deadline's.
func (d *drill) awaitOrders() {
	d.Helper()
	last := "print"
	if d.service.IsShop {
		last = "pay"
	}
	d.awaitClaims(last, d.orders)
}

func (d *drill) awaitClaims(handler string, n int) {
	d.Helper()
	for _, s := range []*site{d.site, d.control} {
		s.AwaitCount("the claims of "+handler, n, func() int { return s.claims(handler) })
		s.AwaitTrue("the last messages", func() bool { return s.count("idempotency_outbox")+s.count("idempotency_produced_message") == 0 })
	}
}

// judge compares the sites' effects, once they've stopped.
func (d *drill) judge() {
	d.Helper()
	d.awaitOrders()
	require.False(d, d.isPaused(), "a handler is still paused")
	require.Zero(d, d.count("idempotency_claim where subscriber_id like '(replaying)%'"), "the replay is unfinished")
	require.Zero(d, d.count("pg_trigger where not tgisinternal and tgrelid::regclass::text !~ '^idempotency_'"), "a trigger is left")
	d.live.Stop()
	d.control.live.Stop()

	require.Equal(d, d.control.rows(), d.rows())
	require.NotEmpty(d, d.control.charges)
	require.ElementsMatch(d, d.control.charges, d.charges)
	for _, topic := range d.service.topics()[1:] {
		require.Equal(d, d.control.messages(topic), d.messages(topic), topic)
	}
}

type release bool

const (
	fixed release = false
	bad   release = true
)

// deploy replaces the live service.
func (s *site) deploy(r release) {
	if s.live != nil {
		s.live.Stop()
	}

	next := s.service
	next.IsBad = r == bad
	s.live = s.Start(next, s.listen)
	s.AwaitTrue("the service's tables", func() bool { return s.count("pg_tables where tablename = 'idempotency_outbox_delayed'") > 0 })
}

func (s *site) listen(word, text string) {
	if word == "charged" {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.charges = append(s.charges, text)
	}
}

func (s *site) text(query string, args ...any) string {
	s.Helper()
	var text sql.NullString
	require.NoError(s, s.db.QueryRowContext(s.Context(), query, args...).Scan(&text), query)
	return text.String
}

func (s *site) count(from string, args ...any) int {
	s.Helper()
	return killtest.Must(strconv.Atoi(s.text("select count(*) from "+from, args...)))
}

func (s *site) claims(handler string) int {
	return s.count("idempotency_claim where subscriber_id = $1", s.service.Prefix+handler)
}

func (s *site) now() string {
	return s.text("select to_json(now()) #>> '{}'")
}

func (s *site) isPaused() bool {
	return s.count("idempotency_claim where subscriber_id like '(paused)%'") > 0
}

// rows describes the business tables, the orders' claims and the parked events, without generated IDs.
func (s *site) rows() map[string]string {
	s.Helper()
	rows := make(map[string]string)
	for _, query := range []string{
		"select l.event_id, customer, cents, balance, i.event_id, sku from label l left join item i on label_id = l.id",
		"table customer", "table last_order", "table printed", "table refund", "table orders", "select number from payment",
		"select split_part(subscriber_id, '.', 2), event_id, split_part(topic, '.', 2) from idempotency_claim where event_id like 'order/%'",
		"select event_id from idempotency_parked",
	} {
		rows[query] = s.text("select string_agg(q::text, E'\\n' order by q::text) from (" + query + ") q")
	}
	return rows
}

// messages returns the order numbers in a topic, once for each time that a handler has sent them.
func (s *site) messages(topic string) []int {
	numbers := make(map[order]int)
	history := kafkamessage.History(kafka.SubscriberConfig{Brokers: s.service.Brokers})
	for msg, err := range history(s.Context(), s.service.Prefix+topic) {
		require.NoError(s, err)
		o := decode(msg.Payload)
		if topic == "dead" {
			o.Run = msg.UUID
		}
		numbers[o] = o.Number
	}
	return slices.Sorted(maps.Values(numbers))
}
