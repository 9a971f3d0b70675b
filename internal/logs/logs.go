// Package logs routes log output from the stores, the outbox and the web UI to the user's logger.
// Those packages write to a [slog.Logger] because it has a warning level, which Watermill's loggers
// lack.
//
// The package also remembers which wiring mistakes have been logged. See [RecordMistake].
package logs

import (
	"context"
	"log/slog"

	"github.com/ThreeDotsLabs/watermill"
)

// To returns a [slog.Logger] that writes to logger, with warnings downgraded to Info. If logger is
// nil, it writes to the default logger. Don't cache the result, because the program may replace
// the default later.
func To(logger watermill.LoggerAdapter) *slog.Logger {
	if logger == nil {
		handler := slog.Default().Handler() //nolint:forbidigo // All other code gets the default logger from here.
		return slog.New(tidyHandler{Handler: handler})
	}
	return slog.New(tidyHandler{Handler: watermillHandler{logger: Tidy(logger)}})
}

// loggerKey is the context key for the logger passed to the middleware's WithLogger. The root
// package sets it when it claims an event or a batch, and packages postgres, sqlstore and tables
// read it. It can't be an argument because the public Store interface has no parameter for a
// logger.
type loggerKey struct{}

// NewContext returns a context that carries logger, or ctx itself if logger is nil.
func NewContext(ctx context.Context, logger watermill.LoggerAdapter) context.Context {
	if logger == nil {
		return ctx
	}
	return context.WithValue(ctx, loggerKey{}, logger)
}

// From returns the logger that [NewContext] added to ctx, or fallback if there is none.
func From(ctx context.Context, fallback watermill.LoggerAdapter) watermill.LoggerAdapter {
	if logger, ok := ctx.Value(loggerKey{}).(watermill.LoggerAdapter); ok {
		return logger
	}
	return fallback
}

// watermillHandler is a [slog.Handler] that writes to a Watermill logger. It enables every level
// and ignores groups, because Watermill's loggers filter by level themselves and don't support
// groups.
type watermillHandler struct {
	logger watermill.LoggerAdapter
}

func (watermillHandler) Enabled(context.Context, slog.Level) bool {
	return true
}

func (h watermillHandler) WithGroup(string) slog.Handler {
	return h
}

func (h watermillHandler) WithAttrs(attrs []slog.Attr) slog.Handler {
	fields := watermill.LogFields{}
	for _, attr := range attrs {
		fields[attr.Key] = attr.Value.Any()
	}
	return watermillHandler{logger: h.logger.With(fields)}
}

func (h watermillHandler) Handle(_ context.Context, record slog.Record) error {
	var cause error
	fields := watermill.LogFields{}
	for attr := range record.Attrs {
		fields[attr.Key] = attr.Value.Any()
		if err, ok := attr.Value.Any().(error); ok {
			// Some loggers encode fields as JSON, which would turn an error into an empty object.
			fields[attr.Key] = err.Error()
			cause = err
		}
	}

	switch {
	case record.Level >= slog.LevelError:
		// The logger adds its own "error" field for cause.
		delete(fields, "error")
		h.logger.Error(record.Message, cause, fields)
	case record.Level >= slog.LevelInfo:
		h.logger.Info(record.Message, fields)
	default:
		h.logger.Debug(record.Message, fields)
	}
	return nil
}
