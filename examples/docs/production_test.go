//go:build !docs

package docs

import (
	"io"
	"net"
	"net/http"
	"regexp"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
)

const labelsInOrder = "select concat(string_agg(order_id, ' ' order by order_id)) from label"

func TestProduction(t *testing.T) {
	t.Parallel()
	s := inProduction(t)
	s.replace("pool, err := pgxpool.New(ctx,", `pool, err := pgxpool.New(ctx, os.Getenv("DATABASE_URL")+"&pool_max_conns=2")`)
	process := s.build().start(s.env)

	s.sendOrders("O-104", "O-104", "broken", "O-105")
	await.Value(t, "O-104 O-105", s.query(labelsInOrder))
	s.awaitAnswer("/idempotency/", `orders/broken`)
	require.NotContains(t, get(t, s.address+"/idempotency/"), "Discard")
	s.awaitAnswer("/metrics", `idempotency_attempts_total\{.*"duplicate".*\} 1`)
	s.awaitAnswer("/health", `^200`)

	s.exec("alter table idempotency_claim rename to away")
	s.sendOrders("O-106")
	s.awaitAnswer("/health", `(?s)^503.*create-label.*idempotency_claim`)
	s.exec("alter table away rename to idempotency_claim")
	await.Value(t, "O-104 O-105 O-106", s.query(labelsInOrder))
	s.awaitAnswer("/health", `^200`)

	// A hanging handler occupies all connections that events may have.
	lock, err := s.db.BeginTx(t.Context(), nil)
	require.NoError(t, err)
	defer func() { _ = lock.Rollback() }()
	_, err = lock.ExecContext(t.Context(), "lock table label")
	require.NoError(t, err)
	s.sendOrders("O-107", "O-108")
	await.Value(t, "true", s.query("select (count(*) > 0)::text from pg_locks where relation = 'label'::regclass and not granted"))
	s.awaitAnswer("/idempotency/", `orders/broken`)
	s.awaitAnswer("/metrics", `\nidempotency_parked`)

	process.stop()
}

// Both handlers write a label for each order.
func TestProductionWithASecondHandler(t *testing.T) {
	t.Parallel()
	s := inProduction(t)
	s.addHandler("count-orders", s.block(`"count-orders", "orders", parking.Wrap(sub)`))
	process := s.build().start(s.env)

	s.sendOrders("O-1", "O-2", "O-1", "O-3")

	await.Value(t, "O-1 O-1 O-2 O-2 O-3 O-3", s.query(labelsInOrder))
	process.stop()
}

// inProduction returns a service that has followed the installation guide and then taken the production example's setup.
func inProduction(t *testing.T) *reader {
	t.Helper()
	r := newShipping(t)
	r.install()
	r.goToProduction()
	r.insert(beforeRun, "defer pub.Close()")
	return r
}

func (s *service) sendOrders(orders ...string) {
	for _, order := range orders {
		s.send("orders", order)
	}
}

// awaitAnswer waits until the service is listening and a path's response matches a pattern.
func (s *service) awaitAnswer(path, want string) {
	s.t.Helper()
	await.True(s.t, func() bool {
		conn, err := net.Dial("tcp", s.address)
		return err == nil && conn.Close() == nil
	}, "the service isn't listening")

	await.True(s.t, func() bool { return regexp.MustCompile(want).MatchString(get(s.t, s.address+path)) }, "%s lacks %s", path, want)
}

// get returns the status and the body of a response.
func get(t *testing.T, address string) string {
	t.Helper()
	request, err := http.NewRequestWithContext(t.Context(), http.MethodGet, "http://"+address, http.NoBody)
	require.NoError(t, err)
	response, err := http.DefaultClient.Do(request)
	require.NoError(t, err)
	defer func() { _ = response.Body.Close() }()
	body, err := io.ReadAll(response.Body)
	require.NoError(t, err)
	return response.Status + "\n" + string(body)
}

func freeAddress(t *testing.T) string {
	t.Helper()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	require.NoError(t, listener.Close())
	return listener.Addr().String()
}
