package cmdline

import (
	"slices"
	"strconv"
	"strings"
	"unicode/utf8"
)

// EscapeError applies [Escape] to the text of a command's error, which may be nil. Any error can
// quote an argument as it is, including those of packages flag and os.
func EscapeError(err error, args []string) error {
	if err == nil {
		return nil
	}

	text := Escape(err.Error(), args)
	if text == err.Error() {
		return err
	}
	return &escapedError{text: text, cause: err}
}

// Escape writes the invisible characters and invalid UTF-8 in a command's output as %q would, so
// that args can't control the terminal. It keeps line breaks and tabs unless args have some.
func Escape(text string, args []string) string {
	var escaped strings.Builder
	for text != "" {
		r, size := utf8.DecodeRuneInString(text)
		char := text[:size]
		text = text[size:]

		isInArgs := func(arg string) bool { return strings.Contains(arg, char) }
		isLayout := (r == '\n' || r == '\t') && !slices.ContainsFunc(args, isInArgs)
		if !isLayout && (isInvisible(r) || !utf8.ValidString(char)) {
			char = strings.Trim(strconv.Quote(char), `"`)
		}
		escaped.WriteString(char)
	}
	return escaped.String()
}

type escapedError struct {
	text  string
	cause error
}

func (e *escapedError) Error() string { return e.text }

func (e *escapedError) Unwrap() error { return e.cause }
