// Package logs leads the lines of the stores, the outbox and the operator page to the user's logger. They write to a [slog.Logger],
// because their default has a level for warnings, which Watermill's loggers lack.
package logs

import (
	"context"
	"log/slog"

	"github.com/ThreeDotsLabs/watermill"
)

// To returns a logger that writes to l, where warnings have the level Info. If l is nil, it returns the default logger. Do not keep
// the result, because a program may replace the default later.
func To(l watermill.LoggerAdapter) *slog.Logger {
	if l == nil {
		return slog.Default() //nolint:forbidigo // This is the one way to the default.
	}
	return slog.New(handler{l})
}

type contextKey struct{}

// NewContext returns a context in which [From] finds l.
func NewContext(ctx context.Context, l watermill.LoggerAdapter) context.Context {
	if l == nil {
		return ctx
	}
	return context.WithValue(ctx, contextKey{}, l)
}

// From returns the logger of [NewContext], or else fallback.
func From(ctx context.Context, fallback watermill.LoggerAdapter) watermill.LoggerAdapter {
	if l, ok := ctx.Value(contextKey{}).(watermill.LoggerAdapter); ok {
		return l
	}
	return fallback
}

// handler is a [slog.Handler] for a logger of Watermill, which filters levels itself and has no groups.
type handler struct{ logger watermill.LoggerAdapter }

func (handler) Enabled(context.Context, slog.Level) bool { return true }
func (h handler) WithGroup(string) slog.Handler          { return h }

func (h handler) WithAttrs(attrs []slog.Attr) slog.Handler {
	fields := watermill.LogFields{}
	for _, a := range attrs {
		fields[a.Key] = a.Value.Any()
	}
	return handler{h.logger.With(fields)}
}

func (h handler) Handle(_ context.Context, r slog.Record) error {
	var cause error
	fields := watermill.LogFields{}
	for a := range r.Attrs {
		fields[a.Key] = a.Value.Any()
		if err, ok := a.Value.Any().(error); ok {
			// Some loggers write fields as JSON, in which an error is an empty object.
			cause, fields[a.Key] = err, err.Error()
		}
	}
	switch {
	case r.Level >= slog.LevelError:
		// The logger adds this field itself.
		delete(fields, "error")
		h.logger.Error(r.Message, cause, fields)
	case r.Level >= slog.LevelInfo:
		h.logger.Info(r.Message, fields)
	default:
		h.logger.Debug(r.Message, fields)
	}
	return nil
}
