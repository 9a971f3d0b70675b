package outboxes

import (
	"bytes"
	"slices"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"
)

func outlineOf(stored []byte) (storedEnvelope, error) {
	return newOutline(stored[:endBytes], stored[len(stored)-endBytes:], int64(len(stored)))
}

// The lengths cover each alignment of base64 at both ends.
func TestOutlineStandsForItsEnvelope(t *testing.T) {
	t.Parallel()

	for n := range 12 {
		text := strings.Repeat("x", n%4+1)
		payload := bytes.Repeat([]byte("1234567"), largeBytes/7+n)
		envelope := Envelope{Topic: text, Payload: payload, Metadata: message.Metadata{"note": text[n%2:]}}
		stored, err := envelope.Encode()
		require.NoError(t, err)

		outline, err := outlineOf(stored)

		require.NoError(t, err)
		require.EqualValues(t, len(payload), outline.payloadBytes())
		require.Equal(t, payload[:outlinedPayloadBytes], outline.Payload[:outlinedPayloadBytes])

		edited := outline.Envelope
		edited.Topic, edited.Metadata = "new", nil
		encoded, err := edited.Encode()
		require.NoError(t, err)

		s := outline.spliceFor(encoded)

		spliced, err := ParseEnvelope(slices.Concat(s.before, stored[s.start:s.start+s.length], s.after))
		require.NoError(t, err)
		require.Equal(t, Envelope{Topic: "new", Payload: payload}, spliced)
	}
}

func TestOutlineLeavesOutNothingButPayload(t *testing.T) {
	t.Parallel()
	large := strings.Repeat("A", largeBytes)

	for _, stored := range []string{
		`{"destination_topic":"t","payload":"AAAA","metadata":{"a":"` + large + `"}}`,
		`{"destination_topic":"t","payload":"` + large + `","metadata":{"a":"` + large + `"}}`,
		`{"destination_topic":"t","uuid":"` + large + `","payload":"AAAA"}`,
		`{"destination_topic":"t","uuid":"` + large[:endBytes-100] + `","payload":"` + large + `"}`,
		`{"destination_topic":"t","payload":"` + large,
	} {
		_, err := outlineOf([]byte(stored))
		require.ErrorIs(t, err, errNoOutline)
	}
}
