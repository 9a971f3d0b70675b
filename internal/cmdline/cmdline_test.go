package cmdline_test

import (
	"fmt"
	"io/fs"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/cmdline"
)

func TestCommandQuotesOnlyWhatItMust(t *testing.T) {
	t.Parallel()

	require.Equal(t, "idempotency retry shipping.label placed/O-1", cmdline.Format("retry", "shipping.label", "placed/O-1"))
	require.Equal(t, "idempotency event '/shop O-1'", cmdline.Format("event", "/shop O-1"))
	require.Equal(t, "idempotency retry -- label --yes", cmdline.Format("retry", "label", "--yes"))

	require.Equal(t, "idempotency discard-outbox main --topic 'a b'",
		cmdline.FormatWithFlags([]string{"discard-outbox", "main"}, "--topic", "a b"))
	require.Equal(t, "idempotency event --exact -- -1", cmdline.FormatWithFlags([]string{"event", "-1"}, "--exact"))
}

func TestEscapedErrorKeepsItsOwnLinesAndItsCause(t *testing.T) {
	t.Parallel()
	err := fmt.Errorf("%w: żółw\x1b\xff\n\tusage", fs.ErrNotExist)

	escaped := cmdline.EscapeError(err, []string{"żółw\x1b\xff"})

	require.EqualError(t, escaped, `file does not exist: żółw\x1b\xff`+"\n\tusage")
	require.ErrorIs(t, escaped, fs.ErrNotExist)
}
