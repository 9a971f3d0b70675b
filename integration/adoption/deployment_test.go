package adoption_test

import (
	"cmp"
	"crypto/rand"
	"database/sql"
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/proctest"
)

// A deployment is one version of a service, with a database, topics and a payment provider of its own.
type deployment struct {
	service
	instance
	t           *testing.T
	db          *sql.DB
	publisher   message.Publisher
	deadLetters func() int
	log         *os.File
	kill        func()

	isRunning, awaitsKill, isDatabaseDown, isProviderDown atomic.Bool

	refusals   atomic.Int64
	killPoints sync.Map // paths of requests
	pending    sync.Map // copies of messages
	charges    sync.Map // orders by idempotency key
}

func deploy(t *testing.T, name string, hasLibrary bool) *deployment {
	t.Helper()
	d := &deployment{t: t, service: services[name], instance: instance{Service: name, HasLibrary: hasLibrary}}
	server := httptest.NewServer(d)
	t.Cleanup(server.Close)
	d.Config.Provider, d.Config.Topic = server.URL, "test_"+strings.ToLower(rand.Text())
	d.database(d)
	d.broker(d)
	d.log = must(os.Create(filepath.Join(t.TempDir(), "log")))
	t.Cleanup(func() {
		if t.Failed() {
			t.Logf("log (with the library: %t):\n%s", hasLibrary, d.logged())
		}
		require.NoError(t, cmp.Or(d.publisher.Close(), d.db.Close(), d.log.Close()))
	})
	d.start()
	return d
}

// ServeHTTP is the payment provider, and takes the reports of the instance. It never answers at a kill point.
func (d *deployment) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	if order, ok := strings.CutPrefix(r.URL.Path, "/charges/"); ok {
		if d.isProviderDown.Load() {
			d.refusals.Add(1)
			w.WriteHeader(http.StatusServiceUnavailable)
			return
		}
		key := cmp.Or(r.Header.Get("Idempotency-Key"), rand.Text())
		d.charges.Store(key, order)
		w.Header().Set("Receipt", key)
	}
	d.isRunning.Store(true)
	if _, ok := d.killPoints.LoadAndDelete(r.URL.Path); ok {
		d.awaitsKill.Store(true)
		<-r.Context().Done()
		return
	}
	d.pending.Delete(r.URL.RawQuery)
}

func (d *deployment) start() {
	d.isRunning.Store(false)
	cmd := proctest.Command(instanceVariable + "=" + string(must(json.Marshal(d.instance))))
	cmd.Stderr = d.log
	require.NoError(d.t, cmd.Start())
	d.kill = func() { require.NoError(d.t, proctest.Kill(cmd)) }
	d.t.Cleanup(d.kill)
	d.await("the start", d.isRunning.Load)
}

func (d *deployment) publish(orders ...string) {
	for _, order := range orders {
		msg, id := d.produce(order), rand.Text()
		msg.Metadata.Set("report", "/handled/"+order+"?"+id)
		d.pending.Store(id, true)
		require.NoError(d.t, d.publisher.Publish(d.Config.Topic, msg))
	}
}

func (d *deployment) await(what string, condition func() bool) {
	d.t.Helper()
	require.Eventually(d.t, condition, time.Minute, 50*time.Millisecond, "waiting for %s (with the library: %t)", what, d.HasLibrary)
}

func (d *deployment) isDrained() bool {
	for range d.pending.Range {
		return false
	}
	return true
}

// effects returns how often an order is in each table, and how often it was charged.
func (d *deployment) effects(order string) (counts []int) {
	for _, table := range d.tables {
		counts = append(counts, d.count(table+" where order_id = '"+order+"'"))
	}
	if !d.usesProvider {
		return counts
	}
	charges := 0
	for _, charged := range d.charges.Range {
		if charged == order {
			charges++
		}
	}
	return append(counts, charges)
}

func (d *deployment) failed() int { return d.deadLetters() + d.parked() }

func (d *deployment) parked() int {
	if !d.HasLibrary {
		return 0
	}
	return d.count("idempotency_parked")
}

func (d *deployment) count(rows string) (n int) {
	require.NoError(d.t, d.db.QueryRowContext(d.t.Context(), "select count(*) from "+rows).Scan(&n))
	return n
}

func (d *deployment) logged() string { return string(must(os.ReadFile(d.log.Name()))) }
