package logs_test

import (
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"slices"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/fault"
	"github.com/watermill-idempotency/idempotency/internal/logs"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
)

// verboseError is short unless it's printed with %+v, like the errors of github.com/pkg/errors.
type verboseError struct{ details string }

func (verboseError) Error() string { return "it broke" }

func (e verboseError) Format(state fmt.State, _ rune) {
	if state.Flag('+') {
		fmt.Fprintf(state, "%s", e.details)
	}
	fmt.Fprintf(state, "%s", e.Error())
}

// This test can't run in parallel, because it replaces the process's default logger.
func TestNoLineIsLongerThan16KiB(t *testing.T) {
	defer slog.SetDefault(logtest.Default().Slog())
	var out strings.Builder
	everything := &slog.HandlerOptions{Level: watermill.LevelTrace, AddSource: true}
	slog.SetDefault(slog.New(slog.NewJSONHandler(&out, everything)))

	for _, user := range []watermill.LoggerAdapter{
		nil,
		watermill.NewSlogLogger(slog.New(slog.NewTextHandler(&out, everything))),
		watermill.NewSlogLogger(slog.New(slog.NewJSONHandler(&out, everything))),
		watermill.NewStdLoggerWithOut(&out, true, true),
	} {
		logger := logs.Default()
		if user != nil {
			logger = logs.Tidy(user)
		}

		for _, char := range []string{"x", "\x00", "\xff", "\U000e0001"} {
			for _, count := range []int{1500, 17_000} {
				text := strings.Repeat(char, count)
				fields := watermill.LogFields{"err": text, "ids": slices.Repeat([]string{char}, count), "raw": []byte(text)}
				with := logger.With(watermill.LogFields{"topic": text}).With(watermill.LogFields{"key": text})

				for i, log := range []func(){
					func() { with.Error("failed "+text, errors.New(text), fields) },
					func() { with.Error("failed", verboseError{details: text}, nil) },
					func() { with.Info("failed", fields) },
					func() { with.Debug("failed", fields) },
					func() { with.Trace("failed", fields) },
					func() { logs.To(user).With("topic", text).Error("failed "+text, "err", errors.New(text)) },
					func() { logs.To(user).Error("failed " + text) },
					func() { logs.To(user).Warn("failed", "err", errors.New(text), "key", text) },
				} {
					out.Reset()
					log()
					require.Contains(t, out.String(), "failed")
					require.LessOrEqual(t, out.Len(), 16<<10, "line %d with %d times %q", i, count, char)
				}
			}
		}
	}
}

func TestShortenedLineKeepsWhatMatters(t *testing.T) {
	t.Parallel()
	capture := watermill.NewCaptureLogger()
	fields := watermill.LogFields{"event_id": strings.Repeat("i", 1024), "attempt": 1}
	panicked := fault.Guard(func() error { panic(strings.Repeat("x", 1<<20)) })
	cause := &fs.PathError{Op: "read", Err: panicked}

	logs.Tidy(capture).Error("failed", cause, fields)

	line := capture.Captured()[watermill.ErrorLogLevel][0]
	require.Equal(t, "failed", line.Msg)
	require.Equal(t, fields, line.Fields)
	require.ErrorIs(t, line.Err, cause)
	require.ErrorContains(t, line.Err, "read : panic: xxx")
	require.ErrorContains(t, line.Err, "shortened for the log")
	require.ErrorContains(t, line.Err, panicked.Error()[len("panic: ")+1<<20:], "the whole stack")
}
