package idempotency_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/event"
	"github.com/watermill-idempotency/idempotency/internal/fault"
	"github.com/watermill-idempotency/idempotency/internal/limits"
)

// The internal packages cannot import the root, so they declare these constants again, and the root converts them by value.
func TestConstantsEqualTheirInternalTwins(t *testing.T) {
	t.Parallel()
	require.Equal(t, idempotency.MaxSubscriberIDLength, limits.MaxSubscriberIDLength)
	require.Equal(t, idempotency.MaxEventIDLength, limits.MaxEventIDLength)
	require.Equal(t, idempotency.EventIDMetadata, event.IDMetadata)
	for exported, twin := range map[idempotency.Outcome]event.Outcome{
		idempotency.Processed: event.Processed,
		idempotency.Duplicate: event.Duplicate,
		idempotency.Retried:   event.Retried,
		idempotency.Returned:  event.Returned,
		idempotency.Failed:    event.Failed,
		idempotency.Refused:   event.Refused,
		idempotency.Conflict:  event.Conflict,
	} {
		require.Equal(t, exported, idempotency.Outcome(twin))
	}
	for exported, twin := range map[idempotency.Fault]fault.Kind{
		idempotency.FaultHandler:  fault.Handler,
		idempotency.FaultDatabase: fault.Database,
		idempotency.FaultUnclear:  fault.Unclear,
	} {
		require.Equal(t, exported, idempotency.Fault(twin))
	}
}
