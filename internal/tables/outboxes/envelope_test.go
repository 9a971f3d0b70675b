package outboxes

import (
	"bytes"
	"encoding/json"
	"runtime"
	"strconv"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"
)

// Watermill's forwarder and other releases write and read envelopes with encoding/json.
func FuzzEnvelopeMatchesEncodingJSON(f *testing.F) {
	for _, stored := range []string{
		`{"destination_topic":"a<b>","uuid":"\u2028é","payload":"AAH/","metadata":{"b":"1","a":"\"\u0000"}}`,
		`{"destination_topic":"t","uuid":"","payload":null,"metadata":null}`,
		`{"payload":"","metadata":{}}`,
		` {"UUID":"1","uuid":"2","other":[1],"payload":"AA\nAA"} `,
		"{\"uuid\":\"\xff\"}",
		`{"payload":[1,2]}`,
		`{"payload":"?"}`,
		`{"uuid":1}`,
		`{"uuid":"1"}x`,
		`null`,
		``,
	} {
		f.Add([]byte(stored))
	}

	f.Fuzz(func(t *testing.T, stored []byte) {
		var want Envelope
		wantErr := json.Unmarshal(stored, &want)
		got, err := ParseEnvelope(stored)
		if wantErr != nil {
			require.Error(t, err)
			return
		}
		require.NoError(t, err)
		require.Equal(t, want, got)

		for _, envelope := range []Envelope{got, {Payload: stored, Metadata: message.Metadata{"text": string(stored)}}} {
			wantEncoded, err := json.Marshal(envelope)
			require.NoError(t, err)
			encoded, err := envelope.Encode()
			require.NoError(t, err)

			var escaped bytes.Buffer
			json.HTMLEscape(&escaped, encoded)
			require.Equal(t, string(wantEncoded), escaped.String())
		}
	})
}

func TestEscapesDoNotBloatEnvelopes(t *testing.T) { //nolint:paralleltest // It counts the allocations of the whole process.
	const count = 1 << 20
	for char, storedSize := range map[string]int{"x": 1, "<": 1, "\u2028": 3, `"`: 2, "\x01": 6} {
		envelope := Envelope{Metadata: message.Metadata{"note": strings.Repeat(char, count)}}
		var before, after runtime.MemStats

		runtime.ReadMemStats(&before)
		encoded, err := envelope.Encode()
		runtime.ReadMemStats(&after)

		require.NoError(t, err)
		require.InDelta(t, storedSize*count, len(encoded), 100, "%q", char)
		require.Less(t, after.TotalAlloc-before.TotalAlloc, uint64(4*len(encoded)), "%q", char)
	}
}

func TestEscapesCountTowardTheLimit(t *testing.T) {
	t.Parallel()
	controls := strings.Repeat("\x01", MaxMessageSize/6/100+1)
	envelope := Envelope{Metadata: message.Metadata{}}
	for i := range 100 {
		envelope.Metadata[strconv.Itoa(i)] = controls
	}

	_, err := envelope.Encode()

	require.ErrorContains(t, err, "at most 600 MiB")
}
