package main

import (
	"context"
	"io"
	"net"
	"net/http"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
)

func TestOperate(t *testing.T) {
	t.Parallel()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	ctx, cancel := context.WithCancel(t.Context())
	stopped := make(chan error, 1)
	go func() {
		stopped <- run(ctx, listener, filepath.Join(t.TempDir(), "shop.db"))
		_ = listener.Close()
	}()
	// This request waits until the shop has written its history, which is slow with the race detector on a busy machine.
	response, err := http.Get("http://" + listener.Addr().String())
	if err != nil {
		cancel()
		t.Fatal("the shop does not start:", err, <-stopped)
	}
	require.NoError(t, response.Body.Close())

	awaitText := func(path, want string) {
		await.True(t, func() bool {
			response, err := http.Get("http://" + listener.Addr().String() + path)
			if err != nil {
				return false
			}
			defer func() { _ = response.Body.Close() }()
			body, _ := io.ReadAll(response.Body)
			return strings.Contains(string(body), want)
		}, "%s lacks %s", path, want)
	}
	awaitText("/idempotency/", "payment.capture/O-48102")
	awaitText("/idempotency/", "went quiet")
	awaitText("/metrics", `idempotency_attempts_total{outcome="processed"`)
	awaitText("/idempotency/", "2 more behind")

	response, err = http.PostForm("http://"+listener.Addr().String()+"/idempotency/?do=retry&of=shipping.create-label&id=1", nil)
	require.NoError(t, err)
	require.NoError(t, response.Body.Close())
	awaitText("/idempotency/?event=order-packed/O-48220", "do=forget&amp;of=shipping.create-label")

	cancel()
	require.NoError(t, <-stopped)
}
