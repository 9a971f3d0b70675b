// Package replay repairs bad releases with the replay command, which it kills in each of its steps. Each test must end with the rows,
// charges and messages of a run without the incident. It needs PostgreSQL and Kafka.
package replay_test

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/killtest"
)

// Each step that changes the replay's state ends by writing to the audit log.
const lockAuditLog = "lock table idempotency_change in share mode"

// poison has a customer of its own, since it blocks that customer's later orders while it's parked.
var poison = order{Number: 9001, Customer: customers, IsPoison: true}

func TestMain(m *testing.M) {
	killtest.ServeIfChild[service](killtest.Fail)
	m.Run()
}

// The live service stays up throughout, and gets new orders after every kill.
func TestKillInEachStep(t *testing.T) {
	t.Parallel()
	for name, hasPause := range map[string]bool{"WithPause": true, "WithoutPause": false} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			d := newDrill(t, service{HasPause: hasPause})
			args := d.releaseBadLabels()
			expect := func(step, state string, hasAllLabels bool) {
				t.Helper()
				require.Equal(t, state, d.state(), step)
				require.Equal(t, hasAllLabels, d.count("label") == 70, step)
				require.True(t, d.isPaused(), step)
				d.sendOrders(3)
			}

			// This shows that the handler has joined its group, so only a pause can hold up the next cancellation.
			d.send("cancellations", order{Number: 1})
			d.awaitClaims("refund", 1)

			// This is the lock of an event that's in progress.
			d.killAtLock(args, "lock table idempotency_claim in row exclusive mode", "idempotency_claim")
			require.Zero(t, d.count("pg_trigger where tgrelid = 'idempotency_claim'::regclass and not tgisinternal"))
			require.True(t, d.isPaused())

			d.killAtTrap(args, inUnmarshaler, 50)
			expect("searching", "planned", true)

			d.killAtPrompt(args)
			expect("at the prompt", "planned", true)

			wrong := d.rows()
			d.killAtLock(args, lockAuditLog, "label")
			require.Equal(t, wrong, d.rows())
			expect("inside the undo", "planned", true)

			d.killAtTrap(args, inHandler, 45)
			require.Greater(t, d.count("label"), 20)
			expect("running events", "undone", false)
			d.send("cancellations", order{Number: 60})

			d.killAtLock(args, lockAuditLog, "idempotency_change")
			expect("finishing", "undone", true)

			d.killAtLock(args, "select from idempotency_claim where subscriber_id like '(paused)%' for update", "idempotency_claim")
			expect("resuming", "finished", true)
			require.Equal(t, 1, d.count("refund"), "a cancellation has run during the replay")

			d.killAtLock(args, "select from idempotency_claim where subscriber_id like '(replaying)%' for update", "idempotency_claim")
			require.Equal(t, "finished", d.state())
			d.awaitOrders()

			d.replay(args)
			d.sendOrders(3)
			d.awaitClaims("refund", 2)
			d.judge()
			require.Equal(t, 1, d.count("idempotency_replay"), "a rerun has started a second replay")
		})
	}
}

func TestKillInPutBack(t *testing.T) {
	t.Parallel()
	d := newDrill(t, service{})
	args, putBack := d.releaseBadLabels(), []string{"label", "--put-back"}
	wrong := d.rows()
	d.killAtTrap(args, inHandler, 45)
	halfway := d.rows()
	require.NotEqual(t, wrong, halfway)

	d.killAtLock(putBack, lockAuditLog, "label")
	require.Equal(t, halfway, d.rows())
	require.Equal(t, "undone", d.state())

	d.killAtLock(putBack, "select from idempotency_claim where subscriber_id like '(paused)%' for update", "idempotency_claim")
	require.Equal(t, "put-back", d.state())

	d.replay(putBack)
	require.Equal(t, wrong, d.rows())

	d.sendOrders(10)
	d.awaitOrders()
	d.replay(args)
	d.sendOrders(3)
	d.judge()
}

// Neither the oldest orders nor the newest have claims, but only the newest still have to be charged and published.
func TestRebuild(t *testing.T) {
	t.Parallel()
	for name, hasDeadLetters := range map[string]bool{"DeadLetter": true, "Parked": false} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			d := newDrill(t, service{HasDeadLetters: hasDeadLetters})
			d.deploy(bad)
			d.sendOrders(20)
			d.awaitOrders()
			expiry := d.now()
			d.send("orders", poison)
			d.sendAborted(order{Number: 9002, Cents: 1})
			d.sendOrders(20)
			d.awaitOrders()
			d.awaitPoison()
			d.live.Stop()

			d.Exec(d.db, "delete from idempotency_claim where event_id like 'order/%' and claimed_at < '"+expiry+"'")
			d.sendOrders(10)
			d.sendAborted(order{Number: 9003, Cents: 1})
			args := strings.Fields("label --rebuild --table item --table label --table customer --table last_order")

			d.killAtTrap(args, inHandler, 12)
			require.Less(t, d.count("label"), 40)
			d.replay(args)
			require.Equal(t, 40, d.count("label"))

			d.live = nil
			d.deploy(fixed)
			d.judge()
			require.Len(t, d.messages("labels"), 50)
		})
	}
}

// An order that came back as unpaid would be canceled by its deadline, or stay unpaid if that has passed.
func TestPaidOrdersSurviveTheirDeadlines(t *testing.T) {
	t.Parallel()
	d := newDrill(t, service{IsShop: true, HasPause: true})
	passDeadlines := func() {
		for _, s := range []*site{d.site, d.control} {
			s.Exec(s.db, "update idempotency_outbox_delayed set due_at = now()")
		}
	}
	d.deploy(bad)
	d.sendOrders(10)
	d.awaitOrders()
	passDeadlines()
	d.awaitClaims("expire", 10)
	d.sendOrders(10)
	d.awaitOrders()
	d.deploy(fixed)
	since := d.text("select to_json(min(claimed_at)) #>> '{}' from idempotency_claim where subscriber_id like '%.place'")
	args := func(flags string) []string { return strings.Fields("place --since " + since + " " + flags) }
	wrong := d.rows()

	for _, flags := range []string{"--table orders --yes", "--table payment --table orders --discard-changes --yes"} {
		require.Contains(t, d.try(args(flags)), "--overwrites", flags)
		require.Equal(t, wrong, d.rows())
		require.False(t, d.isPaused())
	}

	// The flag lets the handler correct the amount in rows that other handlers have written since.
	inPlace := args("--overwrites orders --discard-changes")
	d.killAtTrap(inPlace, inHandler, 15)
	passDeadlines()
	d.AwaitCount("the deadlines", 20, func() int { return len(d.messages("deadlines")) })
	d.replay(inPlace)

	d.awaitClaims("expire", 20)
	d.judge()
	require.Equal(t, 16, d.count("orders where status = 'paid'"))
	require.Equal(t, 4, d.count("orders where status = 'canceled'"))
	require.Zero(t, d.count("idempotency_outbox_delayed"))
}

// releaseBadLabels has orders 21 to 60 go through the bad release, and 10 more through the fixed one. It returns the command that
// repairs them.
func (d *drill) releaseBadLabels() []string {
	d.deploy(fixed)
	d.sendOrders(20)
	d.awaitOrders()
	since := d.now()

	d.deploy(bad)
	d.sendOrders(20)
	d.send("orders", poison, order{Number: 20, Customer: 20 % customers, Cents: 20})
	d.sendOrders(20)
	d.awaitOrders()
	d.awaitPoison()

	d.deploy(fixed)
	d.sendOrders(10)
	d.awaitOrders()
	require.NotEqual(d, d.control.rows(), d.rows())

	undo := filepath.Join(d.TempDir(), "undo.sql")
	require.NoError(d, os.WriteFile(undo, []byte(`update customer c set cents = c.cents - r.cents
		from (select customer, sum(cents) cents from removed_label group by 1) r where r.customer = c.id`), 0o600))
	return []string{"label", "--since", since, "--table", "item", "--table", "label", "--overwrites", "last_order", "--undo-sql", undo}
}

func (d *drill) awaitPoison() {
	for _, s := range []*site{d.site, d.control} {
		s.AwaitTrue("the poison to fail", func() bool { return s.count("idempotency_parked")+len(s.messages("dead")) > 0 })
	}
}

// state returns the state of the unfinished replay.
func (s *site) state() string {
	s.Helper()
	return s.text("select max(state) from idempotency_replay where ended_at is null")
}
