package operator_test

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestEveryCommandSuggestsTheFullSubscriberID(t *testing.T) {
	t.Parallel()
	s := newPausedSite(t)
	payloadFile := filepath.Join(t.TempDir(), "payload.json")
	require.NoError(t, os.WriteFile(payloadFile, []byte("{}"), 0o600))
	arguments := strings.NewReplacer("SUBSCRIBER", "create-label", "TIME", "2020-03-01T09:30:00Z", "FILE", payloadFile)

	lines := []string{"group --json SUBSCRIBER GROUP", "changes --json SUBSCRIBER"}
	for _, command := range listedCommands(t) {
		out, err := help(t, "help", command)
		require.NoError(t, err)
		usages, _, _ := strings.Cut(out, "\n\n")

		for usage := range strings.Lines(usages) {
			if strings.Contains(usage, "SUBSCRIBER") {
				usage = strings.TrimSpace(strings.TrimPrefix(usage, "  idempotency "))
				required, _, _ := strings.Cut(usage, " [")
				lines = append(lines, required, strings.NewReplacer("[", "", "]", "").Replace(usage))
			}
		}
	}
	require.Subset(t, lines, []string{"retry SUBSCRIBER ID", "resume SUBSCRIBER", "forget SUBSCRIBER --since TIME"})

	for _, line := range slices.Compact(lines) {
		out, err := s.answer(t, "no\n", strings.Fields(arguments.Replace(line))...)

		require.Equal(t, 1, strings.Count(fmt.Sprint(out, err), `Did you mean "`+label+`"?`), "%s: %s%v", line, out, err)
	}
}

func TestSuggestionNeedsAnUnknownSubscriberID(t *testing.T) {
	t.Parallel()
	s := newPausedSite(t)
	s.Exec(t, `insert into idempotency_claim values ('create-label', '1', now(), 'orders')`)

	for _, typed := range []string{"create-label", label, "audit", ""} {
		_, err := s.answer(t, "no\n", "retry", typed, "order/9")

		require.ErrorContains(t, err, "no match was found", typed)
		require.NotContains(t, err.Error(), "Did you mean", typed)
	}
}

func TestSuggestionCoversUnusualHandlers(t *testing.T) {
	t.Parallel()
	s := newQuietSite(t)
	s.Exec(t, `insert into idempotency_claim values ('ShopCreateLabel', '1', now(), 'orders')`)
	s.storePause(t, "shop.send-invoice")

	s.refuses(t, `Did you mean "ShopCreateLabel"?`, "forget", "CreateLabel", "1")
	s.refuses(t, `Did you mean "shop.send-invoice"?`, "resume", "send-invoice")
}
