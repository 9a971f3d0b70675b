//go:build !docs

package docs

import (
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

var (
	lineComment   = regexp.MustCompile(`(?m)^\s*//.*$`)
	concatenation = regexp.MustCompile(`"\s*\+\s*"`)
	// labelConstant matches a declaration in package logs, such as: SelfWait Label = "handler waits".
	labelConstant = regexp.MustCompile(`(\w+) Label = "([^"]+)"`)
)

func TestMessagesKeepTheirReleasedPhrases(t *testing.T) {
	t.Parallel()
	messages := libraryMessages(t)
	phrases := regexp.MustCompile(`(?m)^[^#\n].*$`).FindAllString(readFile(t, "testdata/released-phrases.txt"), -1)

	require.NotEmpty(t, phrases)
	missing := slices.DeleteFunc(phrases, func(phrase string) bool { return strings.Contains(messages, phrase) })
	require.Empty(t, missing, "no message contains these phrases")
}

// The runbook for IdempotencyWiringMistake says to search the logs for the alert's label.
func TestEachWiringLabelIsPartOfAMessage(t *testing.T) {
	t.Parallel()
	code := libraryMessages(t)
	messages := labelConstant.ReplaceAllString(code, "")
	labels := labelConstant.FindAllStringSubmatch(code, -1)
	// The log lines for these labels are built from the constants, so they can't drift apart.
	builtFromLabel := []string{
		"UnknownIsolatedID", "UnknownRollbackID", "CompetingHandlers", "SharedSubscriber",
	}

	var missing []string
	for _, label := range labels {
		name, text := label[1], label[2]
		if !slices.Contains(builtFromLabel, name) && !strings.Contains(messages, text) {
			missing = append(missing, text)
		}
	}

	require.NotEmpty(t, labels)
	require.Empty(t, missing, "no message contains these labels")
}

// libraryMessages returns the library's code and templates without their comments, and with the
// string literals that span several lines joined.
func libraryMessages(t *testing.T) string {
	t.Helper()
	code := lineComment.ReplaceAllString(libraryCode(t), "")
	templates := strings.Join(sources(t, "operator/internal/web/*.html"), "")
	return concatenation.ReplaceAllString(code, "") + templates
}
