package logs

import (
	"context"
	"errors"
	"log/slog"
	"strings"

	"github.com/ThreeDotsLabs/watermill"

	"github.com/watermill-idempotency/idempotency/internal/fault"
)

// Tidy wraps a user's logger so that a line's error doesn't repeat the line's prefix, and is never
// nil. Watermill's loggers would print "<nil>", so an error line without a cause gets the problem
// that it states. [To] and [Default] already do the same. Tidy returns nil if logger is nil.
func Tidy(logger watermill.LoggerAdapter) watermill.LoggerAdapter {
	if logger == nil {
		return nil
	}
	return tidyLogger{LoggerAdapter: logger}
}

type tidyLogger struct {
	watermill.LoggerAdapter
}

func (l tidyLogger) Error(line string, err error, fields watermill.LogFields) {
	if err == nil {
		err = problemOf(line)
	}
	if strings.HasPrefix(line, fault.Prefix) {
		err = fault.WithoutPrefix(err)
	}
	l.LoggerAdapter.Error(line, err, fields)
}

func (l tidyLogger) Info(line string, fields watermill.LogFields) {
	l.LoggerAdapter.Info(line, tidyFields(line, fields))
}

func (l tidyLogger) Debug(line string, fields watermill.LogFields) {
	l.LoggerAdapter.Debug(line, tidyFields(line, fields))
}

func (l tidyLogger) With(fields watermill.LogFields) watermill.LoggerAdapter {
	return Tidy(l.LoggerAdapter.With(fields))
}

// problemOf returns the part of a line that comes before its advice.
func problemOf(line string) error {
	problem, _, _ := strings.Cut(line, ";")
	return errors.New(strings.TrimPrefix(problem, "parking: "))
}

// tidyFields removes the prefix from the "err" field, in which the lower levels log an error.
func tidyFields(line string, fields watermill.LogFields) watermill.LogFields {
	text, hasError := fields["err"].(string)
	if !hasError || !strings.HasPrefix(line, fault.Prefix) {
		return fields
	}
	return fields.Add(watermill.LogFields{"err": fault.TrimPrefixes(text)})
}

// tidyHandler is [Tidy] for package slog, whose lines can simply leave out a nil error.
type tidyHandler struct {
	slog.Handler
}

func (h tidyHandler) WithAttrs(attrs []slog.Attr) slog.Handler {
	return tidyHandler{Handler: h.Handler.WithAttrs(attrs)}
}

func (h tidyHandler) Handle(ctx context.Context, record slog.Record) error {
	hasPrefix := strings.HasPrefix(record.Message, fault.Prefix)

	tidied := slog.NewRecord(record.Time, record.Level, record.Message, record.PC)
	for attr := range record.Attrs {
		value := attr.Value.Any()
		if value == nil {
			continue
		}

		if err, isError := value.(error); isError && hasPrefix {
			attr.Value = slog.AnyValue(fault.WithoutPrefix(err))
		}
		tidied.AddAttrs(attr)
	}
	return h.Handler.Handle(ctx, tidied)
}
