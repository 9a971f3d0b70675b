package stores

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/pooltest"
)

func TestSpareSavepoints(t *testing.T) {
	t.Parallel()
	pooltest.RunSpares(t, drivers)
}

func TestRoundTripsOfARouter(t *testing.T) {
	t.Parallel()
	for options, want := range map[string]pooltest.Trips{
		"multiStatements=true":  {Plain: 3, Statement: 3, Transaction: 4, ParkingStatement: 4, ParkingTransaction: 5},
		"multiStatements=false": {Plain: 3, Statement: 6, Transaction: 7, ParkingStatement: 7, ParkingTransaction: 8},
	} {
		t.Run(options, func(t *testing.T) {
			t.Parallel()
			var w wire
			b := w.open(t, options, 4)

			trips := pooltest.CountTrips(t, b.Store, pooltest.WaysOf(t, b), func(do func()) int {
				before := w.requests.Load()
				do()
				return int(w.requests.Load() - before)
			})

			require.Equal(t, want, trips)
		})
	}
}
