package logs

import (
	"context"
	"errors"
	"log/slog"
	"slices"
	"strings"

	"github.com/ThreeDotsLabs/watermill"

	"github.com/watermill-idempotency/idempotency/internal/fault"
)

// Tidy wraps a user's logger so that a line's error doesn't repeat the line's prefix, and is never
// nil. Watermill's loggers would print "<nil>", so an error line without a cause gets the problem
// that it states. It also shortens long lines; see [fit]. [To] and [Default] already do the same.
// Tidy returns nil if logger is nil.
func Tidy(logger watermill.LoggerAdapter) watermill.LoggerAdapter {
	if logger == nil {
		return nil
	}
	return &tidyLogger{logger: logger}
}

type tidyLogger struct {
	logger watermill.LoggerAdapter

	// fields come from With. They're passed on with each line, because they count toward its length.
	fields watermill.LogFields
}

func (l *tidyLogger) Error(line string, err error, fields watermill.LogFields) {
	if err == nil {
		err = problemOf(line)
	}
	if strings.HasPrefix(line, fault.Prefix) {
		err = fault.WithoutPrefix(err)
	}

	all := append(l.allFields(fields), field{key: "error", value: err})
	line = fit(line, all)

	last := len(all) - 1
	err, _ = all[last].value.(error) // It's still an error.
	l.logger.Error(line, err, toLogFields(all[:last]))
}

func (l *tidyLogger) Info(line string, fields watermill.LogFields) {
	l.logger.Info(l.tidy(line, fields))
}

func (l *tidyLogger) Debug(line string, fields watermill.LogFields) {
	l.logger.Debug(l.tidy(line, fields))
}

func (l *tidyLogger) Trace(line string, fields watermill.LogFields) {
	l.logger.Trace(l.tidy(line, fields))
}

func (l *tidyLogger) With(fields watermill.LogFields) watermill.LoggerAdapter {
	return &tidyLogger{logger: l.logger, fields: l.fields.Add(fields)}
}

// tidy prepares a line for the levels that have no parameter for an error.
func (l *tidyLogger) tidy(line string, fields watermill.LogFields) (string, watermill.LogFields) {
	all := l.allFields(tidyFields(line, fields))
	line = fit(line, all)
	return line, toLogFields(all)
}

func (l *tidyLogger) allFields(fields watermill.LogFields) []field {
	var all []field
	for key, value := range l.fields.Add(fields) {
		all = append(all, field{key: key, value: value})
	}
	return all
}

func toLogFields(all []field) watermill.LogFields {
	fields := make(watermill.LogFields, len(all))
	for _, f := range all {
		fields[f.key] = f.value
	}
	return fields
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

	// attrs come from WithAttrs, and are kept for the same reason as the fields of [tidyLogger].
	attrs []slog.Attr
}

func (h tidyHandler) WithAttrs(attrs []slog.Attr) slog.Handler {
	return tidyHandler{Handler: h.Handler, attrs: slices.Concat(h.attrs, attrs)}
}

func (h tidyHandler) Handle(ctx context.Context, record slog.Record) error {
	hasPrefix := strings.HasPrefix(record.Message, fault.Prefix)

	var fields []field
	for _, attr := range slices.AppendSeq(slices.Clone(h.attrs), record.Attrs) {
		value := attr.Value.Any()
		if value == nil {
			continue
		}

		if err, isError := value.(error); isError && hasPrefix {
			value = fault.WithoutPrefix(err)
		}
		fields = append(fields, field{key: attr.Key, value: value})
	}

	line := fit(record.Message, fields) //nolint:contextcheck // It only measures the fields.
	tidied := slog.NewRecord(record.Time, record.Level, line, record.PC)
	for _, f := range fields {
		tidied.AddAttrs(slog.Any(f.key, f.value))
	}
	return h.Handler.Handle(ctx, tidied)
}
