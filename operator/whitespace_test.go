package operator_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestCommandsPointOutWhitespaceInEachID(t *testing.T) {
	t.Parallel()
	s := newQuietSite(t)

	for _, line := range []string{
		"event ID", "parked ID", "group ID ID", "changes ID", "outbox ID ID", "pause ID", "resume ID",
		"forget ID " + since, "forget ID ID", "skip ID ID", "retry ID ID", "retry-group ID ID", "retry-all ID", "run-first ID ID",
		"correct --yes ID ID -", "discard ID ID", "discard-parked ID ID", "discard-group ID ID", "discard-key ID ID",
		"discard-outbox ID ID", "dismiss ID ID", "dismiss-group ID ID", "executed ID ID {}", "not-executed ID ID",
	} {
		words := strings.Fields(line)
		for i, word := range words {
			if word != "ID" {
				continue
			}

			args := slices.Clone(words)
			args[i] = "ID\r"
			out, _ := s.answer(t, "", args...)

			require.Contains(t, out, `"ID\r" contains whitespace`, "%q", args)
			require.Equal(t, 1, strings.Count(out, "whitespace"), "%q", args)
		}
	}
}

func TestWhitespaceStaysPartOfTheID(t *testing.T) {
	t.Parallel()
	s := newQuietSite(t)

	for _, id := range []string{"order/1 ", " order/1", "order/1\t", "order/1\u00a0", "\ufefforder/1", "order\u200b/1"} {
		warning := fmt.Sprintf("the event ID %q contains whitespace", id)

		require.Contains(t, s.run(t, "skip", "--yes", "billing", id), warning)
		require.Contains(t, s.run(t, "forget", "--yes", "billing", id), warning)
	}

	s.refuses(t, "the handler processed the event", "skip", "billing", "order/1")
	require.NotContains(t, s.run(t, "skip", "billing", "/shop 17"), "whitespace")
	require.Contains(t, s.get(t, "?do=skip&of=billing&id=order/1%20"), "contains whitespace")
}

func TestWhitespaceWarningStaysOutOfJSON(t *testing.T) {
	t.Parallel()
	s := newQuietSite(t)

	for _, args := range [][]string{{"export", "billing\r"}, {"changes", "--json", "billing\r"}} {
		out, err := s.answer(t, "", args...)

		require.JSONEq(t, "[]", out)
		require.ErrorContains(t, err, "contains whitespace")
	}

	require.JSONEq(t, "[]", s.run(t, "event", "--json", "order/1 "))
}
