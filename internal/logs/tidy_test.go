package logs_test

import (
	"errors"
	"log/slog"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/logs"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
)

// This test can't run in parallel, because it replaces the process's default logger.
func TestLinesHaveOnePrefixAndNoNilError(t *testing.T) {
	defer slog.SetDefault(logtest.Default().Slog())
	var out strings.Builder
	slog.SetDefault(slog.New(slog.NewTextHandler(&out, nil)))
	const line = "idempotency: it broke; fix it"
	cause := errors.New("idempotency: claim: EOF")

	for _, user := range []watermill.LoggerAdapter{
		nil, watermill.NewSlogLogger(nil), watermill.NewStdLoggerWithOut(&out, false, false),
	} {
		out.Reset()
		logger := logs.Default()
		if user != nil {
			logger = logs.Tidy(user)
		}

		logger.With(watermill.LogFields{"a": 1}).Error(line, nil, nil)
		logger.Error(line, cause, nil)
		logger.Info(line, watermill.LogFields{"err": cause.Error()})
		logs.To(user).Error(line)
		logs.To(user).With("a", 1).Error(line, "err", cause)
		logs.To(user).Info(line, "error", cause)
		logs.To(user).Info(line, "error", nil)

		require.NotContains(t, out.String(), "<nil>")
		require.Contains(t, out.String(), `="it broke"`)
		require.Equal(t, 7, strings.Count(out.String(), line))
		require.Equal(t, 7, strings.Count(out.String(), "idempotency:"), out.String())
		require.Equal(t, 4, strings.Count(out.String(), "level=ERROR"))
		require.GreaterOrEqual(t, strings.Count(out.String(), "claim: EOF"), 4)
	}
}
