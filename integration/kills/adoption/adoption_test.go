// Package adoption runs one service before the library, with a bare Install, and after the steps of docs/guides/install.md. It
// compares all effects, without faults and with kills. It needs PostgreSQL and RabbitMQ.
package adoption_test

import (
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/killtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/leaktest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
)

var handlers = []string{"order", "ship", "review", "top-up", "email"}

var healthy = []string{"order 1", "review 1", "top-up 1", "email 1", "http 1", "order 2", "review 2", "top-up 2", "email 2", "http 2"}

// Each of these events is killed at the point that its ID names. Only the last one has another fault.
var faulty = []string{
	"order before its publish", "order after its publish", "order before its ack", "review in its goroutine", "top-up before its ack",
	"email after its mark", "email after its sending", "http before its publish", "top-up with a cut connection",
}

// Each event of a source must have each of its effects once.
type effect struct{ source, kind string }

var (
	covered = []effect{{"order", "order"}, {"order", "shipment"}, {"review", "review"}, {"top-up", "top-up"}}
	effects = append(slices.Clone(covered), effect{"email", "email"}, effect{"http", "order"}, effect{"http", "shipment"})
)

type harm struct{ lost, doubled int }

func (h harm) exceeds(other harm) bool { return h.lost > other.lost || h.doubled > other.doubled }

func TestMain(m *testing.M) {
	killtest.ServeIfChild[settings](killtest.Fail)
	leaktest.Main(m)
}

func TestGuideMakesNoCountWorse(t *testing.T) {
	t.Parallel()
	servers.SkipIfShort(t)
	t.Run("WithoutFaults", func(t *testing.T) { compare(t, nil, effect{"order", "shipment"}) })
	t.Run("WithKills", func(t *testing.T) {
		compare(t, faulty, effect{"order", "shipment"}, effect{"top-up", "top-up"}, effect{"email", "email"})
	})
}

// compare plays all forms. The bare one is the control, which must make the harmed effects worse and no others.
func compare(t *testing.T, faults []string, harmed ...effect) { //nolint:thelper // It is the body of a test.
	t.Parallel()
	forms := []string{before, bare, guided}
	results := make([]map[effect]harm, len(forms))
	var playing sync.WaitGroup
	for i, form := range forms {
		playing.Go(func() { t.Run(form, func(t *testing.T) { results[i] = play(t, form, faults) }) })
	}
	playing.Wait()
	if t.Failed() {
		return
	}

	table := fmt.Sprintf("\n%-18s %20s %20s %20s", "{lost doubled}", before, bare, guided)
	worse := map[string][]effect{}
	for _, e := range effects {
		table += fmt.Sprintf("\n%-18s", e.source+": "+e.kind)
		for i, form := range forms {
			table += fmt.Sprintf(" %20s", fmt.Sprint(results[i][e]))
			if results[i][e].exceeds(results[0][e]) {
				worse[form] = append(worse[form], e)
			}
		}
	}
	t.Log(table)
	require.Equal(t, map[string][]effect{bare: harmed}, worse, "the effects that are worse than before")
}

// play gives each fault a process, and the healthy events a last one.
func play(t *testing.T, form string, faults []string) map[effect]harm { //nolint:thelper // It is the body of a test.
	run, s := killtest.Begin(t, 0), settings{Form: form, Schema: pgtest.Schema(t)}
	database := pgtest.Config(t, 1).ConnConfig
	database.RuntimeParams["search_path"] = s.Schema
	db := run.Open("pgx", stdlib.RegisterConnConfig(database))
	run.Exec(db, "create table effect (kind text, id text); create table mark (id text primary key)")
	var queues []string
	for _, handler := range handlers {
		queues = append(queues, s.queue(handler))
	}
	channel := run.NewQueues(nil, queues...)

	var hits, mistakes []string
	for _, s.IDs = range append(slices.Collect(slices.Chunk(faults, 1)), healthy) {
		process := run.Start(s, func(word, text string) {
			switch word {
			case "hit":
				hits = append(hits, text)
			case "mistake":
				mistakes = append(mistakes, text)
			}
		})
		run.AwaitTrue(s.IDs[0], func() bool { return process.Reports("waits") > 0 })
		process.Kill()
		// The broker must take its message back before the next process sends a marker.
		for _, queue := range queues {
			run.AwaitTrue("the end of the consumer", func() bool { return killtest.Queue(channel, queue).Consumers == 0 })
		}
	}
	require.Equal(t, faults, hits)
	require.Empty(t, mistakes)

	result := map[effect]harm{}
	for _, e := range effects {
		sent := slices.DeleteFunc(slices.Concat(faults, healthy), func(id string) bool { return !strings.HasPrefix(id, e.source) })
		rows := fmt.Sprintf(" from effect where kind = '%s' and id like '%s %%'", e.kind, e.source)
		result[e] = harm{len(sent) - run.Count(db, "select count(distinct id)"+rows), run.Count(db, "select count(*) - count(distinct id)"+rows)}
		if form == guided && slices.Contains(covered, e) || form == before && faults == nil {
			require.Zero(t, result[e], e)
		}
	}
	return result
}
