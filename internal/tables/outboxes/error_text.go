package outboxes

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
)

// HungText is the error for a call to the broker's publisher that's overdue. It's read back from
// saved failures, so it mustn't change.
const HungText = "the publisher's Publish call hasn't returned"

// Detail is how much an error says about the cause of a failure. A higher value says more.
type Detail int

// A client that retries internally seems to hang before each of its errors, and its circuit breaker
// then answers most calls. The error that names the cause is often the rarest one.
const (
	DetailHung Detail = iota
	DetailOpenBreaker
	DetailTimeout
	DetailCause
)

// endingBytes is how much of an error's end describes its innermost cause. A shortened error keeps
// more than this.
const endingBytes = 200

var (
	openBreakerPhrases = []string{"breaker is open", "breaker open", "circuit is open", "circuit open"}
	timeoutEndings     = []string{"deadline exceeded", "context canceled", "timed out", "i/o timeout", ": timeout"}

	// urlPassword extends to the last @, since a password may contain one that nobody has escaped.
	urlPassword = regexp.MustCompile(`(://[^\s:/]*:)\S+@`)
)

// DetailOf rates an error. It has to go by the text, which is all that a saved failure keeps. Nor
// does the order of errors help: a breaker that opens looks just like a cause that has changed. The
// rating only decides which of two errors comes first, so an unknown symptom hides nothing.
func DetailOf(text string) Detail {
	ending := strings.ToLower(text[max(0, len(text)-endingBytes):])
	contains := func(phrase string) bool { return strings.Contains(ending, phrase) }
	endsWith := func(phrase string) bool { return strings.HasSuffix(ending, phrase) }

	switch {
	case strings.Contains(text, HungText):
		return DetailHung
	case slices.ContainsFunc(openBreakerPhrases, contains):
		return DetailOpenBreaker
	case contains("dial tcp"):
		// Even as a timeout, this names the address that can't be reached.
		return DetailCause
	case slices.ContainsFunc(timeoutEndings, endsWith):
		return DetailTimeout
	default:
		return DetailCause
	}
}

// ErrorPrefix returns the text that a forwarder puts before the broker's error for a message.
func ErrorPrefix(uuid, topic string) string {
	return fmt.Sprintf("message %s to topic %q: ", uuid, topic)
}

// HidePasswords replaces the password in each of text's URLs, as [net/url.URL.Redacted] does.
func HidePasswords(text string) string {
	return urlPassword.ReplaceAllString(text, "${1}xxxxx@")
}
