// Package adoption runs three services through the same trouble, before and after they adopt the library.
//
// "make adoption" prints the results, and "diff before after" shows what the adoption takes.
package adoption_test

import (
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"text/tabwriter"
	"time"

	"github.com/stretchr/testify/require"
)

const (
	ordersInScenario = 12

	// An outage lasts longer than the retries of the services.
	outageLength = 3 * time.Second
)

// A line that recommends an option is a warning at any level.
var warning = regexp.MustCompile(`.*(WARN|ERROR|\bWith[A-Z]).*`)

type scenario struct {
	name string
	run  func(d *deployment, orders []string)

	// A quiet scenario gives a correct service no reason to warn.
	isQuiet bool
	// The service without the library must suffer from a harmful scenario. That proves that the trouble has happened.
	isHarmful     bool
	needsProvider bool
	broken        int
}

var scenarios = []scenario{
	{name: "duplicates", isQuiet: true, isHarmful: true, run: func(d *deployment, orders []string) {
		d.publish(slices.Repeat(orders, 3)...)
	}},
	{name: "kills", isHarmful: true, run: func(d *deployment, orders []string) {
		// Two kills come just before an ack. A third comes before the provider's answer.
		points := []string{"/handled/" + orders[2], "/handled/" + orders[9]}
		if d.usesProvider {
			points = append(points, "/charges/"+orders[5])
		}
		for _, point := range points {
			d.killPoints.Store(point, true)
		}
		d.publish(orders...)
		for range points {
			d.await("a kill point", func() bool { return d.awaitsKill.Swap(false) })
			d.kill()
			d.start()
		}
	}},
	{name: "database outage", isHarmful: true, run: func(d *deployment, orders []string) {
		publishInOutage(d, &d.isDatabaseDown, orders)
	}},
	{name: "provider outage", isHarmful: true, needsProvider: true, run: func(d *deployment, orders []string) {
		publishInOutage(d, &d.isProviderDown, orders)
	}},
	{name: "broken event", broken: 1, run: func(d *deployment, orders []string) {
		msg := d.produce("broken")
		msg.Payload = msg.Payload[:len(msg.Payload)-1]
		require.NoError(d.t, d.publisher.Publish(d.Config.Topic, msg))
		d.publish(orders...)
	}},
}

func publishInOutage(d *deployment, isDown *atomic.Bool, orders []string) {
	d.refusals.Store(0)
	isDown.Store(true)
	d.publish(orders...)
	d.await("a refused request", func() bool { return d.refusals.Load() > 0 })
	<-time.After(outageLength)
	isDown.Store(false)
}

// A result counts the orders with too many effects, those with too few, and the messages that are dead letters or parked.
type result struct{ doubled, undone, failed int }

func TestNothingIsWorse(t *testing.T) {
	t.Parallel()
	if os.Getenv("IDEMPOTENCY_TEST_LONG") == "" {
		t.Skip(`"make adoption" runs this test`)
	}
	for name := range services {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			old, adopted := deploy(t, name, false), deploy(t, name, true)
			table := tabwriter.NewWriter(t.Output(), 0, 0, 3, ' ', 0)
			defer func() { require.NoError(t, table.Flush()) }()
			fmt.Fprintln(table, name+", before → after\tdoubled\tundone\tdead or parked\tseconds")

			for _, s := range scenarios {
				if s.needsProvider && !old.usesProvider {
					continue
				}
				was, took := measure(old, s)
				is, takes := measure(adopted, s)
				fmt.Fprintf(table, "%s\t%d → %d\t%d → %d\t%d → %d\t%.1f → %.1f\n",
					s.name, was.doubled, is.doubled, was.undone, is.undone, was.failed, is.failed, took.Seconds(), takes.Seconds())

				require.Equal(t, result{failed: s.broken}, is, s.name)
				require.Equal(t, s.isHarmful, was != is, "%s without the library: %+v", s.name, was)
				if s.isQuiet {
					require.Empty(t, warning.FindAllString(adopted.logged(), -1), "a correct service warns")
				}
			}
		})
	}
}

func measure(d *deployment, s scenario) (result, time.Duration) {
	prefix := strings.Fields(s.name)[0]
	orders := make([]string, ordersInScenario)
	for i := range orders {
		orders[i] = fmt.Sprint(prefix, "-", i)
	}
	began, failedEarlier := time.Now(), d.failed()

	s.run(d, orders)
	d.await("all deliveries", d.isDrained)
	d.await("the retries of parked events", func() bool { return d.parked() <= s.broken })
	// The last order follows the others through every outbox and queue of the service.
	last := prefix + "-last"
	d.publish(last)
	d.await("the last order", func() bool { return slices.Min(d.effects(last)) > 0 })
	d.await("the broken event", func() bool { return d.failed()-failedEarlier >= s.broken })

	r := result{failed: d.failed() - failedEarlier}
	for _, order := range orders {
		effects := d.effects(order)
		if slices.Max(effects) > 1 {
			r.doubled++
		}
		if slices.Min(effects) == 0 {
			r.undone++
		}
	}
	return r, time.Since(began)
}
