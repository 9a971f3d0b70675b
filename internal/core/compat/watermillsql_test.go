package compat

import (
	"database/sql"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/core/fault"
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

func TestReplaceTxRefusesUnknownWrappers(t *testing.T) {
	t.Parallel()

	for name, wrapper := range map[string]any{"NoFields": &emptyWrapper{}, "PrivateField": &privateWrapper{}} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			var err error
			require.NotPanics(t, func() { _, err = ReplaceTx(wrapper, &sql.Tx{}) })
			require.ErrorIs(t, err, fault.ErrNoTx)
		})
	}
}
