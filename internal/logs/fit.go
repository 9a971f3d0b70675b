package logs

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"slices"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/fault"
	"github.com/watermill-idempotency/idempotency/internal/limits"
)

// loggerReserve is how many bytes of a line are left for what the user's logger adds, such as the
// time, the level and the service's name.
const loggerReserve = 1 << 10

// field is like [slog.Attr], but keeps the type of its value for Watermill's loggers.
type field struct {
	key   string
	value any
}

// fit shortens a line's fields in place, and returns its text, so that together they stay within
// [limits.MaxLogLine]. The smaller ones stay whole, and the larger ones share the remaining room
// equally. That usually leaves nearly all of it for an error, which may contain a panic's stack.
func fit(line string, fields []field) string {
	type part struct {
		*field
		size int
	}

	text := field{key: slog.MessageKey, value: line}
	parts := []part{{field: &text, size: text.renderedSize()}}
	for i := range fields {
		parts = append(parts, part{field: &fields[i], size: fields[i].renderedSize()})
	}
	slices.SortFunc(parts, func(a, b part) int { return cmp.Compare(a.size, b.size) })

	room := limits.MaxLogLine - loggerReserve
	for i, p := range parts {
		share := room / (len(parts) - i)
		if p.size > share {
			p.shorten(share)
		}
		room -= min(p.size, share)
	}
	return fmt.Sprint(text.value)
}

// shorten turns the value into text, so that f takes up at most maxSize bytes in a line. An error
// stays an error, and wraps the original.
func (f *field) shorten(maxSize int) {
	const gap = " ... (shortened for the log) ... "

	err, isError := f.value.(error)
	text := fmt.Sprint(f.value)

	for length := maxSize; ; {
		shortened := fault.CutMiddle(text, length/2, gap, length/2)
		f.value = shortened
		if isError {
			f.value = fault.WithText(err, shortened)
		}

		size := f.renderedSize()
		if size <= maxSize || length == 0 {
			return
		}
		length = min(length, len(text)) * maxSize / (size + len(gap))
	}
}

// renderedSize returns the most bytes that f takes up with Watermill's StdLogger or one of slog's
// handlers. It asks those handlers, since escaping can make a string six times as long and a value
// can choose its own encoding.
func (f *field) renderedSize() int {
	attr := slog.Any(f.key, f.value)

	plainSize := len(attr.Key) + len(`="" `) + len(attr.Value.String())
	if plainSize > limits.MaxLogLine {
		return plainSize
	}

	const emptyLine = len(`level=INFO msg=""`)
	record := slog.NewRecord(time.Time{}, slog.LevelInfo, "", 0)
	record.AddAttrs(attr)

	// Writing to a counter can't fail.
	var asText, asJSON byteCounter
	_ = slog.NewTextHandler(&asText, nil).Handle(context.Background(), record)
	_ = slog.NewJSONHandler(&asJSON, nil).Handle(context.Background(), record)

	return max(plainSize, int(asText)-emptyLine, int(asJSON)-emptyLine)
}

// byteCounter is an io.Writer that counts the bytes written to it.
type byteCounter int

func (c *byteCounter) Write(p []byte) (int, error) {
	*c += byteCounter(len(p))
	return len(p), nil
}
