package event

import (
	"crypto/sha256"
	"encoding/json"
	"errors"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/core/canonical"
)

// Stored fingerprints and event IDs depend on which members encoding/json finds.
func FuzzStructuredEventIsAsUnmarshaled(f *testing.F) {
	for _, payload := range []string{
		``, `{}`, `null`, `[1]`, `{"id":1}x`, `{"id":"a",}`, ` { "\u0069d" : "a\n\ud83d\ude00" , "ID":2, "data":[ ] } `,
		`{"id":"a","id":"\ud83d"}`, `{"x":1,"x":null}`, `{"x":null,"x":1}`, `{"x":1,"y":1,"x":null}`, "{\"\xff\":1,\"\xfe\":null}",
	} {
		f.Add([]byte(payload))
	}
	f.Fuzz(func(t *testing.T, payload []byte) {
		var want map[string]json.RawMessage
		wantErr := json.Unmarshal(payload, &want)
		got, err := parseStructuredEvent(payload)
		if _, ok := errors.AsType[*json.SyntaxError](wantErr); ok {
			require.Equal(t, wantErr, err)
			return
		}

		wantExtension := false
		for name, raw := range want {
			wantExtension = wantExtension || hasValue(raw) && !slices.Contains(standardMembers, name)
		}
		require.Equal(t, wantExtension, hasExtension(payload))

		for _, name := range standardMembers {
			require.Equal(t, string(want[name]), string(got[name]))
			if value, ok := got.stringMember(name); ok && got[name] != nil {
				var wantValue string
				require.NoError(t, json.Unmarshal(want[name], &wantValue))
				require.Equal(t, wantValue, value)
			}
		}
	})
}

// Stored event IDs of Debezium's changes contain this hash.
func FuzzIdentityIsAsMarshaled(f *testing.F) {
	text := `"` + strings.Repeat("<\u2028\xff", 2000) + `"`
	for _, row := range []string{
		`1.0`, `1e9999999999`, `{"traceparent":1, "specversion":"<"}`, text,
		strings.Repeat("[ ", 99) + text + strings.Repeat("]", 99),
		strings.Repeat("[ ", 100) + text + strings.Repeat("]", 100),
	} {
		f.Add("<orders>", []byte(row))
	}
	f.Fuzz(func(t *testing.T, name string, row []byte) {
		identity, err := json.Marshal([]any{name, json.RawMessage(nil), json.RawMessage(row)})
		if err != nil {
			return
		}
		names, err := json.Marshal([]string{name})
		require.NoError(t, err)

		want := sha256.Sum256(canonical.JSON(identity))
		require.Equal(t, want[:], hashIdentity(names, nil, row))
	})
}
