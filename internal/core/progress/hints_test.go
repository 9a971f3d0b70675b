package progress

import (
	"errors"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/fault"
)

func TestEveryWaitIsLoggedWithAHint(t *testing.T) {
	t.Parallel()
	reasons := []fault.Reason{
		fault.ReasonOtherSystem, fault.ReasonService, fault.ReasonSetup, fault.ReasonPublisher, fault.ReasonParkingFull,
		PhaseClaim, PhaseCall, PhaseCommit,
	}
	for _, reason := range reasons {
		logger := watermill.NewCaptureLogger()
		outages := Outages{Logger: logger}

		outages.Enter(reason, errors.New("down"), watermill.LogFields{"event_id": "O-104"})

		fields := logger.Captured()[watermill.ErrorLogLevel][0].Fields
		require.NotEmpty(t, fields["hint"], reason)
		require.Equal(t, "O-104", fields["event_id"])
	}
}
