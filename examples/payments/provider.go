package main

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"strings"
	"sync"
)

// provider takes payments and sends mails. It fails on the first request for some orders.
type provider struct {
	mu    sync.Mutex
	seen  map[string]bool
	Made  map[string]int // by path and order, such as "/charge/O-1"
	known map[string]bool
}

func newProvider() *provider {
	return &provider{seen: make(map[string]bool), Made: make(map[string]int), known: make(map[string]bool)}
}

// serveProvider runs the provider in this process until stdin is closed.
func serveProvider() error {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return err
	}
	fmt.Println(listener.Addr())
	go func() {
		_, _ = io.Copy(io.Discard, os.Stdin)
		os.Exit(0)
	}()
	return http.Serve(listener, newProvider()) //nolint:gosec // it serves this example alone
}

func (p *provider) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	if r.URL.Path == "/made" {
		p.mu.Lock()
		defer p.mu.Unlock()
		_ = json.NewEncoder(w).Encode(p.Made)
		return
	}
	fault := ""
	if p.isFirst(r.URL.Path) {
		fault = map[string]string{
			"/charge/O-1": "answers 500",
			"/charge/O-2": "loses the answer",
			"/charge/O-3": "times out",
			"/charge/O-4": "loses the request",
			"/mail/O-6":   "loses the answer",
		}[r.URL.Path]
	}
	if fault == "loses the request" {
		hangUp(w)
		return
	}
	p.execute(r.URL.Path, r.Header.Get("Idempotency-Key"))
	switch fault {
	case "answers 500":
		http.Error(w, "out of memory", http.StatusInternalServerError)
	case "loses the answer":
		hangUp(w)
	case "times out":
		<-r.Context().Done()
	}
}

// hangUp closes the connection.
func hangUp(w http.ResponseWriter) {
	if conn, _, err := http.NewResponseController(w).Hijack(); err == nil {
		_ = conn.Close()
	}
}

func (p *provider) isFirst(path string) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	defer func() { p.seen[path] = true }()
	return !p.seen[path]
}

// execute executes a request, unless it knows the key.
func (p *provider) execute(path, key string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if key == "" || !p.known[key] {
		p.Made[path]++
	}
	p.known[key] = true
}

// starter starts a provider.
type starter func(ctx context.Context) (url string, stop func() error, err error)

// startProvider starts a provider as a process of its own.
func startProvider(ctx context.Context) (url string, stop func() error, err error) {
	cmd := exec.CommandContext(ctx, os.Args[0], "provider") //nolint:gosec // this program
	cmd.Stderr = io.Discard
	stdin, err := cmd.StdinPipe()
	if err != nil {
		return "", nil, err
	}
	stdout, err := cmd.StdoutPipe()
	if err != nil {
		return "", nil, err
	}
	if err := cmd.Start(); err != nil {
		return "", nil, err
	}
	address, err := bufio.NewReader(stdout).ReadString('\n')
	stop = func() error { _ = stdin.Close(); return cmd.Wait() }
	return "http://" + strings.TrimSpace(address), stop, err
}
