package parked_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/parked"
)

func TestErrorsOfOneKindFormAGroup(t *testing.T) {
	t.Parallel()
	seen := make(map[string]bool)
	for _, kind := range [][]string{
		{"no order 7", "no order ord_9xK", "no order 6ba7b810-face-11d1-80b4-00c04fd430c8", "no order deadbeef", "no order KwSysDpxcBUFNhGkndCfQe"},
		{"no customer ann@example.com", "no customer 12"},
		{"dial 192.0.2.1:443: timeout after 1.5s", "dial 192.0.2.17:80: timeout after 900µs"},
		{`column "city" is too long`},
		{`column "name" is too long`},
		{"panic: nil map\nmain.ship", "panic: nil map\nmain.retry"},
	} {
		group := parked.GroupOf(kind[0])
		require.False(t, seen[group], kind[0])
		seen[group] = true
		for _, text := range kind {
			require.Equal(t, group, parked.GroupOf(text), text)
		}
	}
}
