package handlertx_test

import (
	"context"
	"errors"
	"io"
	"testing"

	"github.com/jackc/pgx/v5/pgconn"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/handlerctx"
	"github.com/watermill-idempotency/idempotency/internal/database/handlertx"
	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
)

func TestFaultOfACanceledStatement(t *testing.T) {
	t.Parallel()
	cause := errors.New("carrier: 404")
	canceled := func(ctx context.Context, cause error) context.Context {
		ctx, cancel := context.WithCancelCause(ctx)
		cancel(cause)
		return ctx
	}
	handler := &handlerctx.Context{Context: t.Context()}
	timedOut, cancel := context.WithTimeoutCause(handler, 0, cause)
	defer cancel()

	type statement struct {
		ctx context.Context
		err error
	}
	byErrgroup := statement{canceled(handler, cause), context.Canceled}
	byTimeout := statement{timedOut, context.DeadlineExceeded}
	byShutdown := statement{&handlerctx.Context{Context: canceled(t.Context(), cause)}, context.Canceled}

	for name, test := range map[string]struct {
		failed []statement
		want   idempotency.Fault
	}{
		"errgroup":                  {[]statement{byErrgroup}, idempotency.FaultHandler},
		"after a unique violation":  {[]statement{{handler, &pgconn.PgError{Code: "23505"}}, byErrgroup}, idempotency.FaultHandler},
		"timeout":                   {[]statement{byTimeout}, idempotency.FaultUnclear},
		"after a timeout":           {[]statement{byTimeout, byErrgroup}, idempotency.FaultUnclear},
		"before a timeout":          {[]statement{byErrgroup, byTimeout}, idempotency.FaultUnclear},
		"hand-written timeout":      {[]statement{{canceled(handler, context.DeadlineExceeded), context.Canceled}}, idempotency.FaultUnclear},
		"no cause":                  {[]statement{{canceled(handler, nil), context.Canceled}}, idempotency.FaultUnclear},
		"shutdown":                  {[]statement{byShutdown}, idempotency.FaultUnclear},
		"another context":           {[]statement{{canceled(t.Context(), cause), context.Canceled}}, idempotency.FaultUnclear},
		"after a broken connection": {[]statement{{handler, io.EOF}, byErrgroup}, idempotency.FaultUnclear},
		"server is shutting down":   {[]statement{{byErrgroup.ctx, &pgconn.PgError{Code: "57P01"}}}, idempotency.FaultDatabase},
	} {
		session := &handlertx.Session{Judge: sqlstate.Fault}

		for _, s := range test.failed {
			require.Error(t, session.Do(s.ctx, func() error { return s.err }))
		}
		session.NoteConnectionLost()

		require.Equal(t, test.want, session.Fault(cause), name)
	}
}
