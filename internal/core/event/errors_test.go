package event

import (
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"
)

// An error is shortened in the middle for the dead letter, which would otherwise cut out its advice.
func TestErrorsQuoteOnlyPartOfAHeader(t *testing.T) {
	t.Parallel()
	long := strings.Repeat("1", 100_000)
	manyKeys := message.Metadata{}
	for i := range 10_000 {
		manyKeys.Set(strconv.Itoa(i), "")
	}
	reader := Reader{Key: CloudEventKey, Horizon: new(time.Hour), HappenedAt: Time}

	for i, metadata := range []message.Metadata{
		manyKeys,
		{"ce_id": long},
		{"ce_id": long, "ce-id": long + "2"},
		{"idempotency_unreadable": long},
		{"ce_id": "1", "ce_source": "s", "ce_time": long},
		{"ce_id": "1", "ce_source": "s", "ce_time": "2026-01-02T03:04:05." + long},
	} {
		msg := &message.Message{Metadata: metadata}

		_, err := reader.ID(msg)
		if err == nil {
			err = reader.CheckAge(msg, "s 1", 0)
		}

		require.Error(t, err, i)
		require.Less(t, len(err.Error()), 1000, i)
	}
}
