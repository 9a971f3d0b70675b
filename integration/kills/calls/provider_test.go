package calls_test

import (
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"sync"
	"time"

	"github.com/watermill-idempotency/idempotency/integration/internal/killtest"
)

// provider is the other service.
type provider struct {
	kind   kind
	faulty float64 // the share of calls that fail
	slow   time.Duration
	random killtest.Random

	mu      sync.Mutex
	charges map[string]int // by payment
	stops   map[stop]func()
}

// stop is a point that a consumer reaches with a payment.
type stop struct{ point, paymentID string }

// Points of the provider.
const (
	neverExecuted   = "during the call, which is not executed"
	beforeExecution = "during the call, before it is executed"
	afterExecution  = "during the call, after it was executed"
)

func startProvider(run *killtest.Run, p *provider) (url string) {
	p.random = run.Random
	p.charges, p.stops = make(map[string]int), make(map[stop]func())
	mux := http.NewServeMux()
	mux.HandleFunc("/stop", func(_ http.ResponseWriter, r *http.Request) { p.reach(r, r.FormValue("point")) })
	mux.HandleFunc("/capture", p.capture)
	server := httptest.NewServer(mux)
	run.Cleanup(server.Close)
	return server.URL
}

// at calls fn once, when a consumer reaches a point.
func (p *provider) at(point, paymentID string, fn func()) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.stops[stop{point, paymentID}] = fn
}

func (p *provider) reach(r *http.Request, point string) (isStopped bool) {
	at := stop{point, r.FormValue("payment")}
	p.mu.Lock()
	fn := p.stops[at]
	delete(p.stops, at)
	p.mu.Unlock()
	if fn != nil {
		fn()
	}
	return fn != nil
}

func (p *provider) capture(w http.ResponseWriter, r *http.Request) {
	id := r.FormValue("payment")
	if p.reach(r, neverExecuted) {
		return
	}
	p.reach(r, beforeExecution)

	fault := -1
	if p.random.Float64() < p.faulty {
		fault = p.random.IntN(4)
	}
	if fault == 0 {
		http.Error(w, "try again later", http.StatusServiceUnavailable)
		return
	}
	answer := receipt{p.execute(id, r.Header.Get("Idempotency-Key"))}
	p.reach(r, afterExecution)
	switch fault {
	case 1:
		http.Error(w, "out of memory", http.StatusInternalServerError)
	case 2: // the connection is lost
		panic(http.ErrAbortHandler)
	case 3:
		select {
		case <-r.Context().Done():
		case <-time.After(p.slow):
		}
	default:
		_ = json.NewEncoder(w).Encode(answer)
	}
}

func (p *provider) execute(id, key string) (charge int) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.kind != withKeys || key != "capture/"+id || p.charges[id] == 0 {
		p.charges[id]++
	}
	return p.charges[id]
}

// executed returns how often a payment was charged.
func (p *provider) executed(id string) int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.charges[id]
}
