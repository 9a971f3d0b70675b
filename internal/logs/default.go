package logs

import "github.com/ThreeDotsLabs/watermill"

// Default returns a Watermill logger that writes to slog's default logger. Unlike
// watermill.NewSlogLogger(nil), it looks that logger up for each line, since a service may call
// slog.SetDefault after it has set up the library.
func Default() watermill.LoggerAdapter {
	return &defaultLogger{}
}

type defaultLogger struct {
	fields watermill.LogFields
}

func (l *defaultLogger) Error(line string, err error, fields watermill.LogFields) {
	l.current().Error(line, err, fields)
}

func (l *defaultLogger) Info(line string, fields watermill.LogFields) {
	l.current().Info(line, fields)
}

func (l *defaultLogger) Debug(line string, fields watermill.LogFields) {
	l.current().Debug(line, fields)
}

func (l *defaultLogger) Trace(line string, fields watermill.LogFields) {
	l.current().Trace(line, fields)
}

func (l *defaultLogger) With(fields watermill.LogFields) watermill.LoggerAdapter {
	return &defaultLogger{fields: l.fields.Add(fields)}
}

func (l *defaultLogger) current() watermill.LoggerAdapter {
	return Tidy(watermill.NewSlogLogger(To(nil)).With(l.fields))
}
