package main

import (
	"context"
	"crypto/rand"
	"io"
	"net"
	"net/http"
	"os"
	"strings"
	"sync"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
)

func TestMain(m *testing.M) {
	if len(os.Args) > 1 && os.Args[1] == "provider" {
		main()
	}
	os.Exit(m.Run())
}

// Time is simulated, because a busy machine would let more calls time out than the one that should.
func TestPayments(t *testing.T) { //nolint:paralleltest // It replaces the default HTTP client.
	defer func(client *http.Client) { http.DefaultClient = client }(http.DefaultClient)
	var out strings.Builder

	synctest.Test(t, func(t *testing.T) {
		var network pipes
		http.DefaultClient = &http.Client{Transport: &http.Transport{DialContext: network.dial}}
		require.NoError(t, compare(&out, network.start))
	})

	require.Equal(t, `                    without Once   with Once   with Once and keys
orders                        10          10                   10
deliveries                    11          11                   11
charges                       15           9                   10
double charges                 5           0                    0
missing charges                0           1                    0
uncertain charges              0           4                    0
mails                         13          11                   10
`, out.String())
}

func TestProviderRunsAsAProcess(t *testing.T) {
	t.Parallel()
	url, stop, err := startProvider(t.Context())
	require.NoError(t, err)
	post := (&shop{providerURL: url}).post("/charge/")

	_, err = post(t.Context(), "", "O-0")
	require.NoError(t, err)
	_, err = post(t.Context(), "", "O-2")
	require.ErrorIs(t, err, io.EOF)

	require.NoError(t, stop())
}

// pipes is a network in memory. Simulated time stands still while a goroutine reads a real socket.
type pipes struct{ listeners sync.Map }

func (p *pipes) start(context.Context) (url string, stop func() error, err error) {
	address, l := rand.Text()+":80", make(listener)
	p.listeners.Store(address, l)
	server := &http.Server{Handler: newProvider()}
	go func() { _ = server.Serve(l) }()
	return "http://" + address, server.Close, nil
}

func (p *pipes) dial(_ context.Context, _, address string) (net.Conn, error) {
	l, _ := p.listeners.Load(address)
	client, server := net.Pipe()
	l.(listener) <- server
	return client, nil
}

type listener chan net.Conn

func (l listener) Accept() (net.Conn, error) {
	if conn, isOpen := <-l; isOpen {
		return conn, nil
	}
	return nil, net.ErrClosed
}

func (l listener) Close() error { close(l); return nil }
func (listener) Addr() net.Addr { return &net.UnixAddr{} }
