package sqltext

import (
	"iter"
	"strings"
	"unicode/utf8"
)

// quotes contains the characters that can enclose a string or an identifier.
const quotes = "'\"`[]"

// lexer splits SQL into the few kinds of token that [Syntax.Effects] needs.
type lexer struct {
	syntax Syntax

	// backslashEscapes is true if a backslash in a string escapes the next character.
	backslashEscapes bool
}

// tokens yields the lowercase words, opening parentheses and semicolons in text, followed by a
// final semicolon. It skips comments and quoted text, except where the quoted text could be a
// savepoint's name.
func (l lexer) tokens(text string) iter.Seq[string] {
	return func(yield func(string) bool) {
		// SQLite skips a byte order mark, which SQL from a file may have.
		rest := strings.ToLower(strings.TrimPrefix(text, "\ufeff"))
		expectsName := false

		for rest != "" {
			var token string
			if expectsName {
				token, rest = l.nextName(rest)
			} else {
				token, rest = l.next(rest)
			}
			if token == "" {
				continue
			}

			if !yield(token) {
				return
			}
			expectsName = token == "savepoint" || token == "release" || token == "to"
		}

		yield(";")
	}
}

// next consumes at least one byte from the start of text. The token is empty if the consumed part
// is to be skipped.
func (l lexer) next(text string) (token, rest string) {
	switch {
	case text[0] == ';' || text[0] == '(':
		return text[:1], text[1:]

	case l.syntax == PostgreSQL && strings.HasPrefix(text, "e'"):
		// In an E'...' string, backslashes are escapes regardless of the session's settings.
		escaping := lexer{syntax: l.syntax, backslashEscapes: true}
		return "", escaping.skipQuoted(text[1:])
	}

	if length := wordLength(text); length > 0 {
		return text[:length], text[length:]
	}
	return "", l.skip(text)
}

// nextName is like next, but also returns quoted text as a token.
func (l lexer) nextName(text string) (token, rest string) {
	if !strings.ContainsAny(text[:1], quotes) {
		return l.next(text)
	}

	rest = l.skip(text)
	return strings.TrimSuffix(text, rest), rest
}

// skip returns what follows the comment or quoted text at the start of text. If there is neither,
// it skips one byte.
func (l lexer) skip(text string) string {
	switch first := text[0]; {
	case first == '\'', first == '"', first == '`':
		return l.skipQuoted(text)
	case l.syntax == SQLite && first == '[':
		return skipPast(text, "]")
	case l.syntax == PostgreSQL && first == '$':
		return skipDollarQuoted(text)
	case l.startsLineComment(text):
		return l.skipLine(text)
	case l.syntax == MySQL && (strings.HasPrefix(text, "/*!") || strings.HasPrefix(text, "/*m!")):
		// The server executes the contents of these comments, so skip only the opening marker.
		return skipPast(text, "!")
	case strings.HasPrefix(text, "/*"):
		return l.skipBlockComment(text)
	default:
		return text[1:]
	}
}

// skipQuoted skips from the quote at the start of text past the matching one. A doubled quote needs
// no special handling, since it reads as two adjacent strings.
func (l lexer) skipQuoted(text string) string {
	quote := text[0]
	hasEscapes := l.backslashEscapes && quote != '`'

	for i := 1; i < len(text); i++ {
		if text[i] == quote {
			return text[i+1:]
		}
		if hasEscapes && text[i] == '\\' {
			i++
		}
	}
	return ""
}

// skipDollarQuoted skips a PostgreSQL string of the form $tag$...$tag$. If the dollar sign starts
// something else, such as the placeholder $1, only the dollar sign is skipped.
func skipDollarQuoted(text string) string {
	tag, rest, found := strings.Cut(text[1:], "$")
	if !found || wordLength(tag) != len(tag) {
		return text[1:]
	}
	return skipPast(rest, "$"+tag+"$")
}

func (l lexer) startsLineComment(text string) bool {
	rest, hasDashes := strings.CutPrefix(text, "--")
	if l.syntax != MySQL {
		return hasDashes
	}

	if hasDashes {
		// MySQL requires a space or control character after the dashes, so 1--1 is a subtraction.
		return rest == "" || rest[0] <= ' '
	}
	return text[0] == '#'
}

// skipLine skips past the end of the line. Only PostgreSQL also ends one at a carriage return.
func (l lexer) skipLine(text string) string {
	line, rest, _ := strings.Cut(text, "\n")
	if i := strings.IndexByte(line, '\r'); i >= 0 && l.syntax == PostgreSQL {
		return text[i+1:]
	}
	return rest
}

// skipBlockComment skips a /* ... */ comment. Only PostgreSQL allows these comments to nest.
func (l lexer) skipBlockComment(text string) string {
	rest := text[len("/*"):]
	depth := 1

	for depth > 0 && rest != "" {
		switch {
		case strings.HasPrefix(rest, "*/"):
			depth--
			rest = rest[len("*/"):]
		case l.syntax == PostgreSQL && strings.HasPrefix(rest, "/*"):
			depth++
			rest = rest[len("/*"):]
		default:
			rest = rest[1:]
		}
	}
	return rest
}

// skipPast returns what follows the first delimiter in text, or "" if there is none.
func skipPast(text, delimiter string) string {
	_, rest, _ := strings.Cut(text, delimiter)
	return rest
}

// wordLength returns the length of the lowercase keyword or identifier at the start of text, or 0
// if there is none.
func wordLength(text string) int {
	for i := range len(text) {
		c := text[i]
		canStart := ('a' <= c && c <= 'z') || c == '_' || c >= utf8.RuneSelf
		canContinue := i > 0 && (('0' <= c && c <= '9') || c == '$')
		if !canStart && !canContinue {
			return i
		}
	}
	return len(text)
}
