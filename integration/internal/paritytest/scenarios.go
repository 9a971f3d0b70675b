package paritytest

import (
	"math"
	"testing"

	"github.com/stretchr/testify/require"
)

var (
	shipping = handler{topic: "orders", group: "shipping"}
	invoices = handler{topic: "orders", group: "invoices"}
	payments = handler{topic: "payments", group: "shipping"}
	refunds  = handler{topic: "refunds", group: "shipping"}
)

func firstOrder(e event) bool { return allOrders(e) && e.number == 0 }
func evenOrders(e event) bool { return allOrders(e) && e.key()%2 == 0 }
func allOrders(e event) bool  { return e.topic == shipping.topic }

// scenario is a trouble that passes.
type scenario struct {
	name   string
	others []handler

	// The handler hangs or fails, or the unmarshaler fails, for the events that these functions select.
	hangs, fails, unreadable func(event) bool

	// play leaves an instance running.
	play func(s *service)

	// Near RabbitMQ's delivery limit, our subscriber gives up the order to save messages. It must log that.
	usesUpDeliveries bool
}

var scenarios = []scenario{
	{name: "several topics and handlers", others: []handler{invoices, payments, refunds}, play: (*service).start},
	{name: "held topic", others: []handler{payments}, hangs: allOrders, play: endure},
	{name: "held partition", hangs: evenOrders, play: endure},
	{name: "hanging key", hangs: firstOrder, play: endure},
	{name: "failing key", fails: firstOrder, play: endure},
	{name: "unreadable message", unreadable: firstOrder, play: endure},
	{name: "unreadable topic", others: []handler{payments}, unreadable: allOrders, play: endure},
	{name: "clean restarts", play: deploy},
	{name: "clean restarts while held", hangs: allOrders, play: loop((*service).stop), usesUpDeliveries: true},
	{name: "crashes on one message", hangs: firstOrder, play: loop((*service).crash), usesUpDeliveries: true},
	{name: "crashes on all messages", hangs: allOrders, play: loop((*service).crash), usesUpDeliveries: true},
}

// endure lets a running instance meet the trouble. The other topics join first, because a held handler of watermill-kafka stops rebalances.
func endure(s *service) {
	s.start()
	s.drain(s.others)
	s.publish(shipping.topic, backlog)
	s.await("the trouble", func() bool { return s.troubles.Load() > 0 })
}

// loop ends each instance that meets the trouble, until a release repairs it.
func loop(end func(*service)) func(*service) {
	return func(s *service) {
		s.publish(shipping.topic, backlog)
		for range s.broker.Restarts {
			before := s.troubles.Load()
			s.start()
			s.await("the trouble", func() bool { return s.troubles.Load() > before })
			end(s)
		}
		s.repair()
		s.start()
	}
}

// deploy stops instances in the middle of their backlog.
func deploy(s *service) {
	const batch = 5
	s.publish(shipping.topic, backlog)
	for range min(s.broker.Restarts, backlog/batch-1) {
		s.quota.Store(batch)
		s.start()
		s.await("the end of the batch", func() bool { return s.quota.Load() < 0 })
		s.stop()
		require.Positive(s.t, s.missing(), "the restart met no backlog")
	}
	s.quota.Store(math.MaxInt64)
	s.start()
}

// result counts events. Blocked ones are not processed while the trouble lasts, and lost ones not even after it.
type result struct{ blocked, lost, misdelivered, reordered int }

// NeverWorseThanWatermill plays each scenario with both subscribers, and fails if ours loses or blocks more events.
func NeverWorseThanWatermill(t *testing.T, b Broker) {
	t.Helper()
	for _, sc := range scenarios {
		t.Run(sc.name, func(t *testing.T) {
			t.Parallel()

			theirs := measure(newService(t, b, b.Watermills, sc), result{blocked: math.MaxInt, lost: math.MaxInt})
			s := newService(t, b, b.Ours, sc)
			ours := measure(s, theirs)

			t.Logf("Watermill's %+v, ours %+v", theirs, ours)
			require.LessOrEqual(t, ours.lost, theirs.lost, "lost")
			require.LessOrEqual(t, ours.blocked, theirs.blocked, "blocked")
			require.Zero(t, ours.misdelivered, "misdelivered")
			if ours.reordered > 0 {
				require.True(t, sc.usesUpDeliveries, "reordered")
				require.NotEmpty(t, s.log.With("level=ERROR", "may reorder messages"))
			}
		})
	}
}

// measure plays the scenario. It waits longer while the result is worse than the goal, so a slow machine fails no test.
func measure(s *service, goal result) (r result) {
	s.play(s)

	// These events arrive when the trouble has taken all that it can take.
	for _, topic := range s.topics() {
		s.publish(topic, backlog)
	}
	isTroubled := s.troubles.Load() > 0 && s.trouble.Err() == nil
	if isTroubled {
		r.blocked = s.settle(min(goal.blocked, s.behindTrouble()))
	}

	s.repair()
	s.drain(s.handlers)
	r.lost = s.settle(goal.lost)
	s.stop()
	r.misdelivered, r.reordered = s.misdelivered, s.reordered
	return r
}
