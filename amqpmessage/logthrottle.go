package amqpmessage

import (
	"maps"
	"slices"
	"strings"
	"sync"
	"time"
	"unicode"
)

// repeatInterval is how often a persistent error is logged again, so that it shows up in recent
// logs without flooding them.
const repeatInterval = 10 * time.Minute

// logThrottle keeps an error that recurs on every attempt from burying other log lines. The zero
// value is ready to use, and it's safe for concurrent use.
type logThrottle struct {
	mu       sync.Mutex           // guards loggedAt
	loggedAt map[string]time.Time // keyed by errorKind
}

// allow reports whether the caller should log err. It allows each kind of error once per
// [repeatInterval].
func (t *logThrottle) allow(err error) bool {
	t.mu.Lock()
	defer t.mu.Unlock()

	maps.DeleteFunc(t.loggedAt, func(_ string, loggedAt time.Time) bool {
		return time.Since(loggedAt) >= repeatInterval
	})

	kind := errorKind(err)
	if _, isLogged := t.loggedAt[kind]; isLogged {
		return false
	}

	if t.loggedAt == nil {
		t.loggedAt = make(map[string]time.Time)
	}
	t.loggedAt[kind] = time.Now()
	return true
}

// errorKind reduces an error to its distinct words in sorted order. Comparing the full text
// wouldn't work, because port numbers and the order of brokers change with each attempt.
func errorKind(err error) string {
	words := strings.FieldsFunc(err.Error(), func(r rune) bool { return !unicode.IsLetter(r) })
	slices.Sort(words)
	return strings.Join(slices.Compact(words), " ")
}
