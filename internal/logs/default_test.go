package logs_test

import (
	"io"
	"log/slog"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/logs"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
)

// This test can't run in parallel, because it replaces the process's default logger.
func TestDefaultLoggerKeepsLevelsAndFields(t *testing.T) {
	defer slog.SetDefault(logtest.Default().Slog())
	parent := logs.Default().With(watermill.LogFields{"a": 1})
	logger, own := parent.With(watermill.LogFields{"b": 2}), watermill.LogFields{"c": 3}
	var log logtest.Log
	slog.SetDefault(slog.New(slog.NewTextHandler(&log, &slog.HandlerOptions{Level: watermill.LevelTrace})))

	logger.Error("error", io.EOF, own)
	logger.Info("info", own)
	logger.Debug("debug", own)
	logger.Trace("trace", own)
	parent.Info("parent", nil)

	for _, line := range []string{"ERROR msg=error", "EOF", "INFO msg=info", "DEBUG msg=debug", "DEBUG-4 msg=trace"} {
		require.Len(t, log.With(line, "a=1", "b=2", "c=3"), 1, line)
	}
	require.Empty(t, log.With("parent", "b=2"))
}
