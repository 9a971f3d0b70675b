package event

import (
	"bytes"
	"testing"

	"github.com/stretchr/testify/require"
)

// The answer decides which fingerprint is stored, so the quick search must agree with the plain one.
func FuzzMayBeStructured(f *testing.F) {
	for _, payload := range []string{"", `{"version":1,"specversion":"1.0"}`, `"specversions"`, `"myspecversion"`, `"specversion"`, `"specversion`} {
		f.Add([]byte(payload))
	}
	f.Fuzz(func(t *testing.T, payload []byte) {
		require.Equal(t, bytes.Contains(payload, []byte(`"specversion"`)), mayBeStructured(payload))
	})
}
