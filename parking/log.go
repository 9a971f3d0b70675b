package parking

import (
	"sync"
	"time"

	"github.com/ThreeDotsLabs/watermill"
)

// sparseLog logs trouble that each message or each poll would meet again. It is safe for concurrent use.
type sparseLog struct {
	logger watermill.LoggerAdapter

	mu   sync.Mutex
	last map[string]time.Time
}

func newSparseLog(logger watermill.LoggerAdapter) *sparseLog {
	return &sparseLog{logger: logger, last: make(map[string]time.Time)}
}

// error logs a text at most once in [logInterval].
func (l *sparseLog) error(text string, err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if time.Since(l.last[text]) >= logInterval {
		l.last[text] = time.Now()
		l.logger.Error(text, err, nil)
	}
}
