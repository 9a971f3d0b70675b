// Package cmdline writes the CLI commands that log lines, errors, the CLI and the web UI suggest,
// and makes the arguments that a user passes safe to print.
package cmdline

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
	"unicode"
	"unicode/utf8"
)

const (
	programName = "idempotency"

	// encodedNUL stands for a NUL byte, which a topic can contain but a program's argument can't.
	// It's the overlong form that Java uses too, and no stored name has it, since it's invalid UTF-8.
	encodedNUL = "\xc0\x80"
)

var plainWord = regexp.MustCompile(`^[\w./:@+-]+$`)

// Format returns a command line that passes exactly args to the CLI when it's pasted into a POSIX
// shell. None of them is taken for a flag, since an ID may look like one. The result is safe to
// print, and must not be escaped or truncated again.
func Format(args ...string) string {
	return FormatWithFlags(args)
}

// FormatWithFlags is [Format] with flags, each of which is followed by its value if it has one. Use
// [Flag] for a value that could start with a dash.
func FormatWithFlags(args []string, flags ...string) string {
	words := slices.Concat(args, flags)

	// The CLI reads no flags after "--".
	if slices.ContainsFunc(args, func(arg string) bool { return strings.HasPrefix(arg, "-") }) {
		words = slices.Concat(args[:1], flags, []string{"--"}, args[1:])
	}

	line := []string{programName}
	for _, word := range words {
		line = append(line, shellQuote(word))
	}
	return strings.Join(line, " ")
}

// Flag returns the words that pass a value to a flag. The CLI refuses a value that starts with a
// dash unless it's attached.
func Flag(name, value string) []string {
	if strings.HasPrefix(value, "-") {
		return []string{name + "=" + value}
	}
	return []string{name, value}
}

// Decode returns the words that were passed to [Format], given the arguments that the shell made
// of them.
func Decode(args []string) []string {
	words := make([]string, len(args))
	for i, arg := range args {
		words[i] = strings.ReplaceAll(arg, encodedNUL, "\x00")
	}
	return words
}

func shellQuote(word string) string {
	word = strings.ReplaceAll(word, "\x00", encodedNUL)

	switch {
	case plainWord.MatchString(word):
		return word
	case utf8.ValidString(word) && !strings.ContainsFunc(word, isInvisible):
		return "'" + strings.ReplaceAll(word, "'", `'\''`) + "'"
	case strings.HasSuffix(word, "\n"):
		// Command substitution would drop the line break. This form is POSIX too, but only since
		// 2024, and dash doesn't know it.
		return "$'" + octalEscape(word) + "'"
	default:
		// Invisible characters could control the terminal, and don't survive being copied from it.
		return `"$(printf '` + octalEscape(word) + `')"`
	}
}

func isInvisible(r rune) bool {
	return r != ' ' && (!unicode.IsGraphic(r) || unicode.IsSpace(r))
}

// octalEscape escapes each byte that could mean something to a terminal, a shell or printf.
func octalEscape(word string) string {
	var escaped strings.Builder
	for i, b := range []byte(word) {
		looksLikeOption := i == 0 && b == '-'
		if plainWord.Match([]byte{b}) && !looksLikeOption {
			escaped.WriteByte(b)
		} else {
			fmt.Fprintf(&escaped, `\%03o`, b)
		}
	}
	return escaped.String()
}
