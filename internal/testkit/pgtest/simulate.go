package pgtest

import (
	"context"
	"errors"
	"fmt"
	"net"
	"testing"
	"testing/synctest"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"
)

// Simulate runs a test that uses the server in simulated time, which begins at the present. That time stands still while a statement
// runs, so waiting costs nothing and a slow server exceeds no timeout. For the same reason, a statement must never wait for a lock
// whose holder waits for a timer.
func Simulate(t *testing.T, test func(t *testing.T)) {
	t.Helper()
	// The resolver makes global channels at its first use, and those must not belong to one simulation.
	_, _ = net.DefaultResolver.LookupHost(t.Context(), Config(t, 1).ConnConfig.Host)
	present := time.Now()
	synctest.Test(t, func(t *testing.T) {
		<-time.After(time.Until(present))
		// Goroutines of a closed pool may still sleep, and time stops when the test ends.
		t.Cleanup(func() { <-time.After(time.Minute) })
		test(t)
	})
}

// AddClock gives a schema the functions that [ShareClock] needs. They hide those from which parking and the outbox read the time.
// Claims keep the server's own time, because now() also identifies their transactions.
func AddClock(tb testing.TB, schema string) {
	tb.Helper()
	const function = `create function %s.%s() returns timestamptz stable language sql
		as $$ select coalesce(current_setting('test.now', true)::timestamptz, pg_catalog.statement_timestamp()) $$;`
	execute(tb, URL(tb), fmt.Sprintf(function, schema, "statement_timestamp")+fmt.Sprintf(function, schema, "clock_timestamp"))
}

// ShareClock gives the connections of a pool the time of the test, so that leases and delays in tables follow [Simulate]. The schema
// needs [AddClock].
func ShareClock(config *pgxpool.Config, schema string) *pgxpool.Config {
	config.ConnConfig.RuntimeParams["search_path"] = schema + ",pg_catalog"
	config.PrepareConn = func(ctx context.Context, conn *pgx.Conn) (bool, error) {
		set, session := "set test.now = '"+time.Now().Format(time.RFC3339Nano)+"'", conn.PgConn()
		if session.CustomData()["clock"] == set {
			return true, nil
		}
		session.CustomData()["clock"] = set
		err := session.Exec(ctx, set).Close()
		return err == nil, err
	}
	return config
}

// OnLockTimeout is a tracer for pgx. It runs before a statement returns that has waited for a lock in vain, and can add the simulated
// time that the wait stands for. If a transaction has a lock timeout, the tracer sets it to 100 ms, because that wait takes real time.
type OnLockTimeout func(ctx context.Context)

// TraceQueryStart implements [pgx.QueryTracer].
func (OnLockTimeout) TraceQueryStart(ctx context.Context, conn *pgx.Conn, _ pgx.TraceQueryStartData) context.Context {
	if conn.PgConn().TxStatus() == 'T' {
		// The statement itself reports a broken connection.
		_ = conn.PgConn().Exec(ctx, `do $$ begin
			if current_setting('lock_timeout') <> '0' then set local lock_timeout = '100ms'; end if; end $$`).Close()
	}
	return ctx
}

// TraceQueryEnd implements [pgx.QueryTracer].
func (f OnLockTimeout) TraceQueryEnd(ctx context.Context, _ *pgx.Conn, data pgx.TraceQueryEndData) {
	var err *pgconn.PgError
	if errors.As(data.Err, &err) && err.Code == "55P03" {
		f(ctx)
	}
}
