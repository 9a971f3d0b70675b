package idempotency_test

import (
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
)

const eventWithBOM = "\ufeff\r\n" + `{"specversion":"1.0","id":"42","source":"/orders","time":"2026-02-03 04:05:00+0000"}`

func TestTimeSpellings(t *testing.T) {
	t.Parallel()
	for _, read := range []idempotency.TimeFunc{idempotency.MetadataTime("ce_time"), idempotency.EventTime} {
		for _, value := range []string{
			"2026-02-03 04:05:00Z", "2026-02-03t04:05:00z", "2026-02-03T04:05:00.000+0000", "2026-02-03 09:35:00 +0530",
			"2026-02-03 01:05:00-03", "2026-02-03 04:05:00 UTC", " 2026-02-03T04:05:00,0Z\r\n",
			"2026-02-03 05:05:00 +0100 CET m=+0.01", "2026-02-03T05:05+01:00[Europe/Paris]",
		} {
			at, err := read(withMetadata("", "ce_time", value), "1")
			require.NoError(t, err)
			require.Equal(t, time.Date(2026, 2, 3, 4, 5, 0, 0, time.UTC), at.UTC(), value)
		}
		for want, values := range map[string][]string{
			"has no time zone": {"2026-02-03T04:05:00", "2026-02-03 04:05:00.123", "2026-02-03"},
			"write RFC 3339":   {"", "03/02/2026", "1770091500", "2026-02-30 04:05:00Z", "2026-02-03 04:05:00 CST", "2026-02-03 04:05:00 GMT+1"},
		} {
			for _, value := range values {
				_, err := read(withMetadata("", "ce_time", value), "1")
				require.ErrorContains(t, err, want, value)
			}
		}
	}
}

func TestCloudEventMayHaveABOM(t *testing.T) {
	t.Parallel()
	id, err := idempotency.CloudEventKey(withMetadata(eventWithBOM))
	require.NoError(t, err)
	require.Equal(t, "/orders 42", id)

	_, err = idempotency.EventTime(withMetadata(eventWithBOM), id)
	require.NoError(t, err)
}

func TestBrokenJSONIsNamed(t *testing.T) {
	t.Parallel()
	msg := withMetadata(`{"specversion":"1.0","id":"4`)

	_, err := idempotency.CloudEventKey(msg)
	require.ErrorIs(t, err, idempotency.ErrMissingKey)
	require.ErrorContains(t, err, "not valid JSON: unexpected end")

	_, err = idempotency.EventTime(msg, "1")
	require.ErrorContains(t, err, "not valid JSON: unexpected end")
	_, err = idempotency.EventTime(msg, watermill.NewULID())
	require.NoError(t, err, "the time in the ID is enough")
}

func TestBOMKeepsTheIDOfOlderReleases(t *testing.T) {
	t.Parallel()
	key := idempotency.FirstKey(idempotency.CloudEventKey, idempotency.MetadataKey("other"))
	for want, metadata := range map[string][]string{
		"7":          {"other", "7"},
		"/binary 1":  {"other", "7", "ce_id", "1", "ce_source", "/binary"},
		"/orders 42": nil,
	} {
		id, err := key(withMetadata(eventWithBOM, metadata...))
		require.NoError(t, err)
		require.Equal(t, want, id)
	}
}
