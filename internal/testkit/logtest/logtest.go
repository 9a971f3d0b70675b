// Package logtest records log lines for tests. A line has the text format of log/slog, so quotes in it are escaped.
package logtest

import (
	"log/slog"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/ThreeDotsLabs/watermill"

	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
)

// Log holds lines. The zero value is ready to use, and safe for concurrent use.
type Log struct {
	mu                             sync.Mutex
	lines, suspects, withoutClaims []string
}

// Default returns the log of the process. The first call replaces the default logger of log/slog. Parallel tests find their own
// lines by a unique name.
var Default = sync.OnceValue(func() *Log {
	log := &Log{}
	slog.SetDefault(log.Slog())
	return log
})

// Slog returns a logger that records all but debug lines.
func (l *Log) Slog() *slog.Logger { return slog.New(slog.NewTextHandler(l, nil)) }

// Logger is [Log.Slog] for Watermill.
func (l *Log) Logger() watermill.LoggerAdapter { return watermill.NewSlogLogger(l.Slog()) }

// Write records a line.
func (l *Log) Write(line []byte) (int, error) {
	noteIfUntidy(string(line))

	l.mu.Lock()
	defer l.mu.Unlock()
	switch text := string(line); {
	case strings.Contains(text, "handler starts "):
		l.suspects = append(l.suspects, text)
	case strings.Contains(text, "created an empty table of claims"), strings.Contains(text, "has claims only in another schema"):
		l.withoutClaims = append(l.withoutClaims, text)
	default:
		l.lines = append(l.lines, text)
	}
	return len(line), nil
}

// Suspects returns the lines that name the first events after a start. Each healthy service has some, so the other methods leave them out.
func (l *Log) Suspects() []string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.Clone(l.suspects)
}

// WithoutClaims returns the lines about a start in new tables. Most tests have such tables, beside those of other tests with the same
// subscriber IDs. So the other methods leave these lines out.
func (l *Log) WithoutClaims() *Log {
	l.mu.Lock()
	defer l.mu.Unlock()
	return &Log{lines: slices.Clone(l.withoutClaims)}
}

// With returns the lines that contain all of the texts.
func (l *Log) With(texts ...string) []string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.DeleteFunc(slices.Clone(l.lines), func(line string) bool {
		return slices.ContainsFunc(texts, func(text string) bool { return !strings.Contains(line, text) })
	})
}

// Await waits for a line that contains all of the texts, and returns the first.
func (l *Log) Await(tb testing.TB, texts ...string) string {
	tb.Helper()
	await.True(tb, func() bool { return len(l.With(texts...)) > 0 }, "no log line has %q", texts)
	return l.With(texts...)[0]
}
