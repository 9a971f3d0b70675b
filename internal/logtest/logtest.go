// Package logtest records what the default logger of log/slog writes. Parallel tests find their own lines by a unique name.
package logtest

import (
	"log/slog"
	"slices"
	"strings"
	"sync"
)

// Log holds lines. It is safe for concurrent use.
type Log struct {
	mu    sync.Mutex
	lines []string
}

// Default returns the log of the process. The first call replaces the default logger.
var Default = sync.OnceValue(func() *Log {
	log := &Log{}
	slog.SetDefault(slog.New(slog.NewTextHandler(log, nil)))
	return log
})

// Write records a line.
func (l *Log) Write(line []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.lines = append(l.lines, string(line))
	return len(line), nil
}

// With returns the lines that contain all of the texts.
func (l *Log) With(texts ...string) []string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.DeleteFunc(slices.Clone(l.lines), func(line string) bool {
		return slices.ContainsFunc(texts, func(text string) bool { return !strings.Contains(line, text) })
	})
}
