package main

import (
	"context"
	"database/sql"
	"io"
	"net"
	"net/http"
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
		stopped <- run(ctx, listener)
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
	awaitText("/idempotency/", "2 waiting behind")
	awaitText("/idempotency/?event=O-48220", "1 step needs attention")

	post := func(query string) {
		response, err := http.PostForm("http://"+listener.Addr().String()+"/idempotency/"+query, nil)
		require.NoError(t, err)
		require.NoError(t, response.Body.Close())
		require.Equal(t, http.StatusOK, response.StatusCode)
	}
	post("?do=retry&of=shipping.create-label&id=1")
	awaitText("/idempotency/?event=order-packed/O-48220", "do=forget&amp;of=shipping.create-label")

	db, err := sql.Open("sqlite", database)
	require.NoError(t, err)
	defer func() { _ = db.Close() }()
	// The numbers of new orders begin with 1, and have fewer digits than those of the troubled ones.
	orders := func(subscriberID string) (count, last int, err error) {
		err = db.QueryRowContext(ctx, `select count(*), max(cast(substr(event_id, 16) as integer)) from idempotency_claim
			where subscriber_id = ? and event_id like 'order-placed/O-%' and length(event_id) < 20`, subscriberID).Scan(&count, &last)
		return count, last, err
	}
	awaitText("/idempotency/?event=order-placed/O-1", "do=forget&amp;of=shipping.create-label")
	post("?do=pause&of=shipping.create-label")
	awaitText("/idempotency/?changes=shipping.create-label", "None of its events, including parked ones, will be processed")
	var sold int
	await.True(t, func() bool {
		_, shipped, err := orders("shipping.create-label")
		_, sold, _ = orders("billing.capture-payment")
		return err == nil && sold > shipped+10
	}, "billing does not go on while shipping is paused")
	post("?do=resume&of=shipping.create-label")
	await.True(t, func() bool {
		count, last, err := orders("shipping.create-label")
		return err == nil && count == last && last >= sold
	}, "shipping lacks an order")

	cancel()
	require.NoError(t, <-stopped)
}
