package idempotency_test

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
)

func TestEventTimeOfUUIDs(t *testing.T) {
	t.Parallel()
	want := time.Date(2022, 2, 22, 19, 22, 22, 0, time.UTC)
	for name, id := range map[string]string{
		"version 1 of RFC 9562":          "c232ab00-9414-11ec-b3c8-9f6bdeced846",
		"version 6 of RFC 9562":          "1ec9414c-232a-6b00-b3c8-9f6bdeced846",
		"version 7 of RFC 9562":          "017f22e2-79b0-7cc3-98c4-dc0c0c07398f",
		"version 6 of google/uuid 1.6.0": "01ec9414-c232-6b00-b3c8-9f6bdeced846",
	} {
		got, err := idempotency.EventTime(withMetadata(""), id)

		require.NoError(t, err, name)
		// The version takes the place of four bits of the time in google/uuid's layout.
		require.Equal(t, want, got.UTC().Round(10*time.Millisecond), name)
	}
}
