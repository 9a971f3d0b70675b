package idempotency_test

import (
	"encoding/json"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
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
			"2026-02-03 04:05+0000", "2026-02-03 05:05+01", "20260203T040500Z", "20260203T050500.0+0100",
		} {
			at, err := read(withMetadata("", "ce_time", value), "1")
			require.NoError(t, err)
			require.Equal(t, time.Date(2026, 2, 3, 4, 5, 0, 0, time.UTC), at.UTC(), value)
		}
		for want, values := range map[string][]string{
			"has no time zone": {"2026-02-03T04:05:00", "2026-02-03 04:05:00.123", "2026-02-03", "20260203T040500"},
			"use RFC 3339":     {"", "03/02/2026", "1770091500", "2026-02-30 04:05:00Z", "2026-02-03 04:05:00 CST", "2026-02-03 04:05:00 GMT+1"},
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

	for payload, want := range map[string]string{
		`[{"id":"4`:                        "not valid JSON",
		`"specversion":"1.0","id":"4"}`:    "not valid JSON",
		`[{"specversion":"1.0","id":"4"}]`: "no CloudEvents attributes",
		"text":                             "no CloudEvents attributes",
	} {
		_, err := idempotency.CloudEventKey(withMetadata(payload))
		require.ErrorIs(t, err, idempotency.ErrMissingKey)
		require.ErrorContains(t, err, want, payload)
	}
}

func TestBOMKeepsTheIDOfOlderReleases(t *testing.T) {
	t.Parallel()
	other := idempotency.MetadataKey("other")
	for name, key := range map[string]idempotency.KeyFunc{
		"flat":    idempotency.FirstKey(idempotency.CloudEventKey, other),
		"nested":  idempotency.FirstKey(idempotency.FirstKey(idempotency.MetadataKey("x"), idempotency.CloudEventKey), other),
		"wrapped": idempotency.FirstKey(func(msg *message.Message) (string, error) { return idempotency.CloudEventKey(msg) }, other),
	} {
		for want, metadata := range map[string][]string{
			"7":          {"other", "7"},
			"/binary 1":  {"other", "7", "ce_id", "1", "ce_source", "/binary"},
			"/orders 42": nil,
		} {
			id, err := key(withMetadata(eventWithBOM, metadata...))
			require.NoError(t, err, name)
			require.Equal(t, want, id, name)
		}
	}
}

func TestBOMThatALaterFunctionCannotRead(t *testing.T) {
	t.Parallel()
	for name, later := range map[string]idempotency.KeyFunc{
		"error":    func(msg *message.Message) (string, error) { return "own", json.Unmarshal(msg.Payload, new(any)) },
		"empty ID": func(*message.Message) (string, error) { return "", nil },
		"panic":    func(*message.Message) (string, error) { panic("not JSON") },
	} {
		id, err := idempotency.FirstKey(idempotency.CloudEventKey, later)(withMetadata(eventWithBOM))
		require.NoError(t, err, name)
		require.Equal(t, "/orders 42", id, name)
	}
}
