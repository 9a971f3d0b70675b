package compat

import (
	"context"
	"database/sql"
	"testing"

	watermillsql "github.com/ThreeDotsLabs/watermill-sql/v3/pkg/sql"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/fault"
)

type emptyWrapper struct{}

func (emptyWrapper) Commit() error {
	return nil
}

type privateWrapper struct {
	tx *sql.Tx
}

func (w privateWrapper) Commit() error {
	return w.tx.Commit()
}

type contextWrapper struct{}

func (contextWrapper) Commit(context.Context) error {
	return nil
}

func TestWatermillSQLKeyMayBeAPointer(t *testing.T) {
	t.Parallel()

	require.True(t, IsWatermillSQL(watermillsql.Row{}))
	require.True(t, IsWatermillSQL(&watermillsql.Row{}))
	require.False(t, IsWatermillSQL(&emptyWrapper{}))
}

func TestReplaceTxRefusesUnknownWrappers(t *testing.T) {
	t.Parallel()

	for name, wrapper := range map[string]any{
		"NoFields":       &emptyWrapper{},
		"PrivateField":   &privateWrapper{},
		"OtherSignature": &contextWrapper{},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			var err error
			require.NotPanics(t, func() { _, err = ReplaceTx(wrapper, &sql.Tx{}) })
			require.ErrorIs(t, err, fault.ErrNoTx)
		})
	}
}
