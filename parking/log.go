package parking

import (
	"context"
	"sync"
	"time"

	"github.com/ThreeDotsLabs/watermill"
)

// sparseLog logs trouble that each message or each poll would meet again. It is safe for concurrent use.
type sparseLog struct {
	logger watermill.LoggerAdapter

	mu      sync.Mutex
	periods map[string]period
}

// period counts the lines with one text.
type period struct {
	began time.Time
	lines int
}

func newSparseLog(logger watermill.LoggerAdapter) *sparseLog {
	return &sparseLog{logger: logger, periods: make(map[string]period)}
}

// error logs a text at most once in [logInterval].
func (l *sparseLog) error(text string, err error) {
	if l.admit(text, 1, logInterval) {
		l.logger.Error(text, err, nil)
	}
}

// use runs statements that a later poll makes up for if they fail.
func (l *sparseLog) use(ctx context.Context, statements func(ctx context.Context) error) {
	timed, cancel := context.WithTimeout(ctx, statementTimeout)
	defer cancel()
	if err := statements(timed); err != nil && ctx.Err() == nil {
		l.error("parking: cannot use the table, so retries may be late; trying again", err)
	}
}

// admit counts a line, and reports whether it is among the first n of its period.
func (l *sparseLog) admit(text string, n int, length time.Duration) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	p := l.periods[text]
	if time.Since(p.began) >= length {
		p = period{began: time.Now()}
	}
	p.lines++
	l.periods[text] = p
	return p.lines <= n
}
