package fault_test

import (
	"errors"
	"io/fs"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/fault"
)

func TestPrefixIsRemovedWhereAnErrorBegins(t *testing.T) {
	t.Parallel()

	for text, want := range map[string]string{
		"idempotency: claim: EOF":                    "claim: EOF",
		"idempotency: idempotency: claim: EOF":       "claim: EOF",
		"ship: idempotency: claim: EOF":              "ship: claim: EOF",
		"idempotency: a: EOF\nidempotency: b: EOF":   "a: EOF\nb: EOF",
		"idempotency: lookup idempotency: not found": "lookup idempotency: not found",
	} {
		original := errors.New(text)

		err := fault.WithoutPrefix(original)

		require.EqualError(t, err, want)
		require.ErrorIs(t, err, original)
	}

	unrelated := errors.New("open /var/idempotency: permission denied")
	require.Same(t, unrelated, fault.WithoutPrefix(unrelated))

	var nilPointer *fs.PathError
	require.Same(t, nilPointer, fault.WithoutPrefix(nilPointer))
}
