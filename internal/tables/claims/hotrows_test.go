package claims

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
)

func TestHotRowsAreLoggedOnceAfterAThousandEvents(t *testing.T) {
	t.Parallel()
	log := &logtest.Log{}
	table := &Table{rowWaits: "select", tables: &tables.Tables{}}
	table.tables.Logger = log.Logger()
	claim := func(times int) {
		for range times {
			table.WarnOfHotRows(t.Context(), minWaiters+1, func(string) Row { return contendedRow{} })
		}
	}

	claim(999)
	require.Empty(t, log.All())

	claim(1)
	require.Len(t, log.With("same rows"), 1)

	claim(2000)
	require.Len(t, log.All(), 1)
}

// contendedRow is a [lockSample] with just enough waiters to count as contention.
type contendedRow struct{}

func (contendedRow) Scan(dest ...any) error {
	events, _ := dest[0].(*int)
	waiting, _ := dest[1].(*int)
	*events = minWaiters + 1
	*waiting = minWaiters
	return nil
}
