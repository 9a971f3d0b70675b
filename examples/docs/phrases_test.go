//go:build !docs

package docs

import (
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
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
	for _, phrase := range phrases {
		assert.True(t, strings.Contains(messages, phrase), "no message contains %q", phrase)
	}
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
		"SameOutgoingID", "RepublishedEvent", "RefusedMessage", "RefusedStatement",
	}

	require.NotEmpty(t, labels)
	for _, label := range labels {
		name, text := label[1], label[2]
		if !slices.Contains(builtFromLabel, name) {
			assert.True(t, strings.Contains(messages, text), "no message contains %q", text)
		}
	}
}

// libraryMessages returns the library's code and templates without their comments, and with the
// string literals that span several lines joined.
func libraryMessages(t *testing.T) string {
	t.Helper()
	code := lineComment.ReplaceAllString(libraryCode(t), "")
	templates := strings.Join(sources(t, "operator/*.html"), "")
	return concatenation.ReplaceAllString(code, "") + templates
}
