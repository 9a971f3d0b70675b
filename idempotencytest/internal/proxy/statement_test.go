package proxy

import (
	"testing"

	"github.com/stretchr/testify/require"
)

// The outbox takes this lock whenever it forwards by key, so a fault there couldn't be repeated.
func TestOutboxLockIsNotTheServicesStatement(t *testing.T) {
	t.Parallel()
	const lock = "select pg_advisory_xact_lock(hashtextextended($1, 0))"

	require.False(t, Statement{Text: lock}.accessesServiceData())
	require.True(t, Statement{Text: lock, InHandler: true, InEventTx: true}.accessesServiceData())
}
