package logtest

import (
	"fmt"
	"strings"

	"github.com/ThreeDotsLabs/watermill"
)

// Brief returns a logger for tests that compare whole lines. It records "error: text: cause" or "info: text", without the time, the
// fields and the prefix "idempotency: ".
func (l *Log) Brief() watermill.LoggerAdapter { return brief{log: l} }

// All returns all lines.
func (l *Log) All() []string { return l.With() }

type brief struct {
	watermill.NopLogger
	log *Log
}

func (b brief) Error(text string, err error, _ watermill.LogFields) {
	b.add(fmt.Sprintf("error: %s: %v", text, err))
}

func (b brief) Info(text string, _ watermill.LogFields)          { b.add("info: " + text) }
func (b brief) With(watermill.LogFields) watermill.LoggerAdapter { return b }

func (b brief) add(line string) {
	_, _ = b.log.Write([]byte(strings.Replace(line, "idempotency: ", "", 1)))
}
