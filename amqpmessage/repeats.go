package amqpmessage

import (
	"maps"
	"slices"
	"strings"
	"sync"
	"time"
	"unicode"
)

// reminderInterval keeps a lasting error in recent logs without filling them.
const reminderInterval = 10 * time.Minute

// repeats keeps an error that each attempt meets again from burying other log lines. It is safe for concurrent use.
type repeats struct {
	mu       sync.Mutex
	loggedAt map[string]time.Time
}

// admit reports whether the caller should log err. It admits each kind of error once in [reminderInterval].
func (r *repeats) admit(err error) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	maps.DeleteFunc(r.loggedAt, func(_ string, at time.Time) bool { return time.Since(at) >= reminderInterval })
	kind := kindOf(err)
	if _, isLogged := r.loggedAt[kind]; isLogged {
		return false
	}
	if r.loggedAt == nil {
		r.loggedAt = make(map[string]time.Time)
	}
	r.loggedAt[kind] = time.Now()
	return true
}

// kindOf returns the sorted words of an error, because ports and the order of servers change with each attempt.
func kindOf(err error) string {
	words := strings.FieldsFunc(err.Error(), func(r rune) bool { return !unicode.IsLetter(r) })
	slices.Sort(words)
	return strings.Join(slices.Compact(words), " ")
}
