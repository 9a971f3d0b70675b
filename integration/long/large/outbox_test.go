package large

import (
	"crypto/rand"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/outboxtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
	"github.com/watermill-idempotency/idempotency/internal/testkit/sqltest"
	"github.com/watermill-idempotency/idempotency/operator"
	"github.com/watermill-idempotency/idempotency/outbox"
)

// TestOutboxRepairs logs the time and memory that each command takes for one large message.
func TestOutboxRepairs(t *testing.T) { //nolint:paralleltest // It measures.
	servers.SkipIfShort(t)
	for _, tt := range []struct {
		driver dbtest.Driver
		size   int
	}{
		{dbtest.MySQL, 9*mib - 1024}, // This fills MariaDB's default max_allowed_packet.
		{dbtest.PGX, 17 * mib},
		{dbtest.PGX, 250 * mib},
		{dbtest.PGX, 590 * mib},
		{dbtest.Modernc, 17 * mib},
		{dbtest.Modernc, 250 * mib},
		{dbtest.Modernc, 590 * mib},
	} {
		t.Run(fmt.Sprint(tt.driver.Name, "/", tt.size/mib), func(t *testing.T) { repairLargeMessage(t, tt.driver, tt.size) })
	}
}

func repairLargeMessage(t *testing.T, driver dbtest.Driver, size int) {
	t.Helper()
	db, schema := driver.Empty(t, 4)
	store := sqltest.Open(t, db, driver.Dialect, schema).Store
	box := outboxtest.Open(t, db)
	measure := func(name string, do func()) {
		began := time.Now()
		peak := peakHeap(do)
		t.Logf("%5.1f s %5d MiB  %s", time.Since(began).Seconds(), peak/mib, name)
	}

	measure("Publish", func() {
		payload := make([]byte, size)
		_, _ = rand.Read(payload)
		tx, err := db.BeginTx(t.Context(), nil)
		require.NoError(t, err)
		require.NoError(t, box.Publish("a", message.NewMessageWithContext(outbox.InTx(t.Context(), tx), "1", payload)))
		require.NoError(t, tx.Commit())
	})

	page := operator.Handler(store, nil)
	for _, query := range []string{"", "outbox=idempotency_outbox"} {
		measure("GET /?"+query, func() {
			w := httptest.NewRecorder()
			page.ServeHTTP(w, httptest.NewRequestWithContext(t.Context(), http.MethodGet, "/?"+query, nil))
			require.Equal(t, http.StatusOK, w.Code)
		})
	}

	first := "select min(id) from idempotency_outbox"
	if driver.Is("PostgreSQL") {
		first = `select min("offset") from idempotency_outbox`
	}
	for _, command := range []string{
		"status",
		"outbox idempotency_outbox --json",
		"correct-outbox idempotency_outbox N --to b --yes",
		"set-aside idempotency_outbox N --yes",
		"resend idempotency_outbox_aside --topic b --to c --yes",
		"discard-outbox idempotency_outbox N --yes",
	} {
		args := strings.Fields(command)
		if i := slices.Index(args, "N"); i >= 0 {
			args[i] = strconv.Itoa(dbtest.SelectInt(t, db, first))
		}
		measure(command, func() { require.NoError(t, operator.Run(t.Context(), store, args, nil, io.Discard)) })
	}
}
