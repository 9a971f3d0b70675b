package outboxes

import (
	"encoding/json"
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
			require.Equal(t, string(wantEncoded), string(encoded))
		}
	})
}
