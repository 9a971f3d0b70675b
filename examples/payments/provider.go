package main

import (
	"encoding/json"
	"net/http"
	"sync"
)

// These are the provider's endpoints. An order ID follows chargePath and mailPath.
const (
	chargePath   = "/charge/"
	mailPath     = "/mail/"
	executedPath = "/made"
)

// fault is a way in which a request to the provider can go wrong.
type fault int

const (
	noFault fault = iota
	serverError
	lostRequest
	lostResponse
	timeout
)

// faults says what goes wrong with the first request for each path. Later requests succeed.
var faults = map[string]fault{
	chargePath + "O-1": serverError,
	chargePath + "O-2": lostResponse,
	chargePath + "O-3": timeout,
	chargePath + "O-4": lostRequest,
	mailPath + "O-6":   lostResponse,
}

// provider simulates an unreliable service that takes payments and sends emails.
type provider struct {
	// mu guards the fields below.
	mu        sync.Mutex
	seenPaths map[string]bool
	seenKeys  map[string]bool

	// executed counts the requests that took effect for each path, such as "/charge/O-1".
	executed map[string]int
}

func newProvider() *provider {
	return &provider{
		seenPaths: make(map[string]bool),
		seenKeys:  make(map[string]bool),
		executed:  make(map[string]int),
	}
}

// ServeHTTP implements [http.Handler].
func (p *provider) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	if r.URL.Path == executedPath {
		p.serveExecuted(w)
		return
	}

	// With every fault but one, the request takes effect even though the caller gets an error.
	injected := p.takeFault(r.URL.Path)
	if injected != lostRequest {
		p.execute(r.URL.Path, r.Header.Get("Idempotency-Key"))
	}

	switch injected {
	case noFault:
		w.WriteHeader(http.StatusOK)
	case serverError:
		http.Error(w, "out of memory", http.StatusInternalServerError)
	case lostRequest, lostResponse:
		hangUp(w)
	case timeout:
		<-r.Context().Done()
	}
}

func (p *provider) serveExecuted(w http.ResponseWriter) {
	p.mu.Lock()
	defer p.mu.Unlock()

	_ = json.NewEncoder(w).Encode(p.executed)
}

// takeFault returns a path's fault the first time it's called for that path, and noFault after
// that.
func (p *provider) takeFault(path string) fault {
	p.mu.Lock()
	defer p.mu.Unlock()

	if p.seenPaths[path] {
		return noFault
	}
	p.seenPaths[path] = true
	return faults[path]
}

// execute carries out a request, unless its idempotency key shows that it's a repeat.
func (p *provider) execute(path, key string) {
	p.mu.Lock()
	defer p.mu.Unlock()

	if key != "" && p.seenKeys[key] {
		return
	}
	p.seenKeys[key] = true
	p.executed[path]++
}

// hangUp closes the connection without sending a response.
func hangUp(w http.ResponseWriter) {
	conn, _, err := http.NewResponseController(w).Hijack()
	if err != nil {
		return
	}
	_ = conn.Close()
}
