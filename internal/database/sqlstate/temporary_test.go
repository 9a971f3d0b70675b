package sqlstate_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"io"
	"testing"

	"github.com/jackc/pgx/v5/pgconn"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
)

func TestIsTemporary(t *testing.T) {
	t.Parallel()

	for _, code := range []string{"08006", "08P01", "40P01", "53300", "55P03", "57014", "57P01"} {
		require.True(t, sqlstate.IsTemporary(&pgconn.PgError{Code: code}), code)
	}
	for _, code := range []string{"0A000", "25006", "26000", "28P01", "42501", "42P01", "XX000"} {
		require.False(t, sqlstate.IsTemporary(&pgconn.PgError{Code: code}), code)
	}

	for _, err := range []error{io.EOF, pgconn.ErrConnClosed, context.Canceled} {
		require.True(t, sqlstate.IsTemporary(fmt.Errorf("check: %w", err)), "%v", err)
	}
	for _, err := range []error{nil, sql.ErrNoRows, errors.ErrUnsupported} {
		require.False(t, sqlstate.IsTemporary(err), "%v", err)
	}
}
