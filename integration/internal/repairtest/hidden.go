package repairtest

import (
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/operator"
)

// Each driver words its errors differently.
func hiddenErrors(t *testing.T, d dbtest.Driver) {
	s := newService(t, d)
	page := operator.WithoutPayloads(operator.Handler(s.view, func(*http.Request) (string, bool) { return "ann", true }))
	visit := func(method, query, form string) string {
		r := httptest.NewRequestWithContext(await.Unhurried(t.Context()), method, "/?"+query, strings.NewReader(form))
		r.Header.Set("Content-Type", "application/x-www-form-urlencoded")
		w := httptest.NewRecorder()
		page.ServeHTTP(w, r)
		return w.Body.String()
	}
	s.Exec(t, "create table customer (name varchar(20) primary key)")
	_, err := s.Pool.ExecContext(t.Context(), "insert into customer values ('Kari'), ('Kari')")
	require.Error(t, err)
	e := parked.Event{Name: "label", SubscriberID: "label", EventID: "signup/1", Message: message.NewMessage("", nil)}
	failure := parked.Failure{State: parked.Stuck, Error: "add Kari: " + err.Error()}
	require.NoError(t, parked.Store(s).ParkingTable().Park(t.Context(), e, failure, parked.Limits{}))

	found := visit(http.MethodGet, "event=signup", "")
	require.Contains(t, found, "unique constraint violation")
	require.NotContains(t, found, "Kari")
	require.NotContains(t, visit(http.MethodGet, "event=Kari", ""), "signup/1")

	const discard = "do=discard-group&of=label&id=first-1"
	visit(http.MethodPost, discard, formOf(visit(http.MethodGet, discard, ""), "").Encode())
	require.Empty(t, s.parked("label"))
}
