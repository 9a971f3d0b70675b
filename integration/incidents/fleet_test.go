package incidents

import (
	"fmt"
	"os/exec"
	"slices"
	"syscall"
	"testing"

	"github.com/IBM/sarama"
	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/commandtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/proctest"
)

// fleet is a shop with several instances of the [chain]. All fleets get the same events in the same order for each ordering key.
type fleet struct {
	*shop
	atOnce    int
	instances []instance
	// coming has the traffic that the producer has not sent yet.
	coming []event
}

type instance struct {
	process *exec.Cmd
	log     *logtest.Log
	ended   <-chan struct{}
}

// These events have their own ordering keys, so an incident may send them when it needs them.
var (
	paidCulprit = event{ID: culprit, Zip: []byte(`"10115"`), IsPaid: true}
	numericZip  = withNumericZip(201)
	// The events packed and shipped read the rows of the earlier ones.
	placed, packed = newEvent(300, "placed"), newEvent(300, "packed")
	shipped        = event{ID: "O-300/shipped", Zip: []byte(`"10115"`), IsPaid: true}
	singles        = []event{
		paidCulprit, newEvent(104, "packed"), {ID: numericZip.ID, Zip: []byte(`"10115"`), IsPaid: true}, newEvent(201, "packed"), placed, packed, shipped,
	}
)

func newFleet(t *testing.T, command commandtest.Command, instances int) *fleet {
	t.Helper()
	f := &fleet{shop: openShop(t, command), atOnce: 4, instances: make([]instance, instances), coming: traffic("day", 200)}
	for i := range f.coming {
		f.coming[i].IsRefund = i%9 == 8
	}
	f.exec(chainTables)
	return f
}

// deploy replaces the running instances one after the other, and starts the others.
func (f *fleet) deploy(r release) {
	for i := range f.instances {
		in := &f.instances[i]
		isReplaced := in.process != nil
		f.stopInstance(in)
		in.process = f.newProcess(r)
		in.log, in.ended = f.follow(in.process)
		if isReplaced {
			in.log.Await(f.t, started)
		}
	}
	for _, in := range f.instances {
		in.log.Await(f.t, started)
	}
}

func (f *fleet) newProcess(r release) *exec.Cmd {
	return proctest.Command(append(slices.Clone(f.command.Env), releaseVariable+"="+string(r), fmt.Sprint(atOnceVariable, "=", f.atOnce))...)
}

func (f *fleet) stopAll() {
	for i := range f.instances {
		f.stopInstance(&f.instances[i])
	}
}

func (f *fleet) stopInstance(in *instance) {
	if in.process != nil {
		require.NoError(f.t, in.process.Process.Signal(syscall.SIGTERM))
		await.Receive(f.t, in.ended)
		in.process = nil
	}
}

// goOn sends the next events of the traffic, as far as there are any.
func (f *fleet) goOn(events int) {
	events = min(events, len(f.coming))
	if events > 0 {
		f.send(f.coming[:events]...)
	}
	f.coming = f.coming[events:]
}

// step is [shop.runBlock] under traffic.
func (f *fleet) step(text string, variables ...string) {
	f.t.Helper()
	f.goOn(5)
	f.runBlock(text, variables...)
}

// replay runs the service's replay command, which must succeed.
func (f *fleet) replay(args ...string) {
	f.t.Helper()
	process := f.newProcess(good)
	process.Args, process.Stderr = slices.Concat(process.Args, []string{"replay"}, args), nil

	out, err := process.CombinedOutput()
	require.NoError(f.t, err, "%s", out)
}

// These statements reverse each handler's writes for the events in the table undone.
const (
	undoLabels = `delete from label where event_id in (table undone);
		delete from refund where event_id in (table undone);
		update order_state set labels = (select count(*) from label where split_part(event_id, '/', 1) = order_id)`
	undoParcels = `update label set printed = '' where event_id in (select label from parcel where event_id in (table undone));
		delete from parcel where event_id in (table undone)`
)

// undoByHand reverses a paused handler's writes and deletes its claims, without the replay command.
func (f *fleet) undoByHand(subscriberID, since, statements string) {
	f.t.Helper()
	f.exec(fmt.Sprintf(`create table undone as select event_id from idempotency_claim
		where subscriber_id = '%s' and claimed_at >= '%s' and topic not like '(discarded)%%'; %s`, subscriberID, since, statements))

	out := f.runBlock(forgetSince, "HANDLER="+subscriberID, "SINCE="+since)
	require.Contains(f.t, out, fmt.Sprintf("Deleted: %d claims", f.count("undone")))
	f.exec("drop table undone")
}

// lag counts the events of a topic that its group has not committed.
func (f *fleet) lag(topic string) (events int64) {
	for partition, commit := range f.commits(f.name+topic, f.name+topic) {
		events += must(f.kafka.GetOffset(f.name+topic, partition, sarama.OffsetNewest)) - max(commit.Offset, 0)
	}
	return events
}

func (f *fleet) awaitNoLag(topic string) {
	f.t.Helper()
	await.Value(f.t, 0, func() int64 { return f.lag(topic) }, "the lag of "+topic)
}

// awaitPrinter waits until the downstream handler has finished all messages of the first.
func (f *fleet) awaitPrinter() {
	f.t.Helper()
	f.awaitCount("idempotency_outbox", 0)
	f.awaitNoLag("-labels")
	f.awaitCount(parkedOf(printLabels), 0)
}

func parkedOf(subscriberID string) string {
	return "idempotency_parked where subscriber_id = '" + subscriberID + "'"
}

// awaitIdle waits until both handlers have finished all events.
func (f *fleet) awaitIdle() {
	f.t.Helper()
	f.awaitNoLag("-orders")
	f.awaitCount("idempotency_parked", 0)
	f.awaitPrinter()
}

// awaitParked waits until an event is parked and waits for a person. It returns the error.
func (f *fleet) awaitParked(id string) (reason string) {
	f.t.Helper()
	from := "idempotency_parked where state = 'stuck' and event_id = '" + id + "'"
	f.awaitCount(from, 1)
	require.NoError(f.t, f.pool.QueryRow(f.t.Context(), "select convert_from(error, 'UTF8') from "+from).Scan(&reason))
	return reason
}

// finish sends the rest of the events, and waits until nothing is left to do. It returns all rows and payments.
func (f *fleet) finish() []string {
	f.t.Helper()
	f.goOn(len(f.coming))
	for _, e := range without(singles, f.sent) {
		f.send(e)
	}
	f.awaitIdle()

	// The rows of each order are in the order of their commits.
	return must(pgx.CollectRows(must(f.pool.Query(f.t.Context(), `select line from (
		select 'label', split_part(event_id, '/', 1), n, concat_ws(' ', 'label', event_id, cents, printed) from label union all
		select 'refund', split_part(event_id, '/', 1), n, 'refund ' || event_id from refund union all
		select 'state', order_id, 0, concat_ws(' ', 'state', event_id, cents, labels) from order_state union all
		select 'parcel', label, 0, concat_ws(' ', 'parcel', label, cents) from parcel union all
		select 'payment', split_part(event_id, '/', 1), n, 'payment ' || event_id from payment
	) as result (kind, order_id, n, line) order by kind, order_id, n`)), pgx.RowTo[string]))
}
