package idempotency_test

import (
	"fmt"
	"log"
	"net/http"
	"net/http/httptest"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
)

// Serve the health check on an internal port for your monitoring. Don't use it as a liveness probe, since a restart
// won't fix an outage.
func ExampleMiddleware_Health() {
	idem, err := idempotency.New(idempotencytest.NewMemStore(), idempotency.WithSubscriberPrefix("shipping."))
	if err != nil {
		log.Fatal(err)
	}
	mux := http.NewServeMux()
	mux.HandleFunc("GET /health", func(w http.ResponseWriter, _ *http.Request) {
		if err := idem.Health(); err != nil {
			http.Error(w, err.Error(), http.StatusServiceUnavailable)
		}
	})

	response := httptest.NewRecorder()
	mux.ServeHTTP(response, httptest.NewRequest(http.MethodGet, "/health", nil))
	fmt.Println(response.Code)
	// Output: 200
}
