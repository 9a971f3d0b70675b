//go:build docs

package docs

import (
	"context"
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/postgres"
)

// provider is the address of a payment provider.
var provider string

func TestPaymentsAreCapturedOnce(t *testing.T) {
	t.Parallel()
	charges := make(map[string]int) // by key
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		key := r.Header.Get("Idempotency-Key")
		if charges[key]++; charges[key] == 1 {
			http.Error(w, "out of memory", http.StatusInternalServerError)
			return
		}
		if key == "payment.capture/O-106" {
			http.Error(w, `{"error": {"code": "card_declined"}}`, http.StatusPaymentRequired)
			return
		}
		if key == "payment.capture/O-105" {
			w.WriteHeader(http.StatusPaymentRequired)
			_ = json.NewEncoder(w).Encode(Receipt{Declined: "expired"})
			return
		}
		_ = json.NewEncoder(w).Encode(Receipt{Charge: "charge for " + key})
	}))
	t.Cleanup(server.Close)
	provider = server.URL
	pool := newPool(t, "create table payment (id text primary key, status text, charge text)")
	process := newProcess(t, pool, func(ctx context.Context, db postgres.Pool, order Order) error {
		return pay(ctx, db, Payment{ID: order.ID, Amount: 100})
	})

	require.NoError(t, process("placed", `{"id": "O-104"}`))
	require.NoError(t, process("confirmed", `{"id": "O-104"}`))
	require.NoError(t, process("expired", `{"id": "O-105"}`))
	require.NoError(t, process("refused", `{"id": "O-106"}`))

	require.Equal(t, map[string]int{"payment.capture/O-104": 2, "payment.capture/O-105": 2, "payment.capture/O-106": 2}, charges)
	require.Equal(t, "paid: charge for payment.capture/O-104, declined: , declined: ",
		query(t, pool, "select string_agg(status || ': ' || charge, ', ' order by id) from payment"))
	require.Equal(t, "0", query(t, pool, `select count(*)::text from idempotency_call c left join payment p on p.id = c.key
		where c.name = 'payment.capture' and p.id is null`))
}

func TestUploadedFileIsNotStored(t *testing.T) {
	t.Parallel()
	type file struct {
		Name    string
		Content string `json:"-"`
	}
	var uploaded []file
	upload := idempotency.Call[file, bool]{Name: "upload", Do: func(_ context.Context, _ string, f file) (bool, error) {
		uploaded = append(uploaded, f)
		return true, nil
	}}
	pool, image := newPool(t, labelTable), file{"label.png", "pixels"}

	require.NoError(t, newProcess(t, pool, func(ctx context.Context, _ postgres.Pool, _ Order) error {
		_, err := upload.Once(ctx, image.Name, image)
		return err
	})("1", "{}"))

	require.Equal(t, []file{image}, uploaded)
	require.JSONEq(t, `{"Name": "label.png"}`, query(t, pool, "select request::text from idempotency_call"))
}
