package sqltext

import (
	"iter"
	"strings"
)

const quotes = "'\"`[]"

// words yields the words of a text in lower case, its opening parentheses, and a semicolon after each statement.
// It skips comments and all that is quoted, except where the name of a savepoint may be.
func (s Syntax) words(text string, backslashEscapes bool) iter.Seq[string] {
	return func(yield func(string) bool) {
		mayBeName := false
		for rest := strings.ToLower(text); rest != ""; {
			word := rest[:wordLength(rest)]
			if rest[0] == ';' || rest[0] == '(' {
				word = rest[:1]
			} else if mayBeName && strings.ContainsAny(rest[:1], quotes) {
				word = rest[:len(rest)-len(s.skip(rest, backslashEscapes))]
			}
			switch {
			case word == "":
				rest = s.skip(rest, backslashEscapes)
			case s == PostgreSQL && strings.HasPrefix(rest, "e'"):
				rest = afterQuote(rest[1:], true)
			case yield(word):
				rest, mayBeName = rest[len(word):], word == "savepoint" || word == "release" || word == "to"
			default:
				return
			}
		}
		yield(";")
	}
}

func wordLength(text string) int {
	for i := range len(text) {
		c := text[i]
		isLetter := 'a' <= c && c <= 'z' || c == '_' || c >= 0x80
		isDigit := '0' <= c && c <= '9' || c == '$'
		if !isLetter && (i == 0 || !isDigit) {
			return i
		}
	}
	return len(text)
}

// skip returns what follows the comment, the quoted text or the single byte at the start of text.
func (s Syntax) skip(text string, backslashEscapes bool) string {
	switch c := text[0]; {
	case c == '\'', c == '"', c == '`':
		return afterQuote(text, backslashEscapes && c != '`')
	case c == '[' && s == SQLite:
		return after(text, "]")
	case c == '$' && s == PostgreSQL:
		if tag, rest, ok := strings.Cut(text[1:], "$"); ok && wordLength(tag) == len(tag) {
			return after(rest, "$"+tag+"$")
		}
	case c == '#' && s == MySQL, strings.HasPrefix(text, "--") && (s != MySQL || len(text) == 2 || text[2] <= ' '):
		return after(text, "\n")
	case s == MySQL && (strings.HasPrefix(text, "/*!") || strings.HasPrefix(text, "/*m!")):
		// The server executes what such a comment contains.
		return after(text, "!")
	case strings.HasPrefix(text, "/*"):
		for depth := 1; depth > 0 && text != ""; depth-- {
			var comment string
			comment, text, _ = strings.Cut(strings.TrimPrefix(text, "/*"), "*/")
			if s == PostgreSQL {
				depth += strings.Count(comment, "/*")
			}
		}
		return text
	}
	return text[1:]
}

func after(text, end string) string {
	_, rest, _ := strings.Cut(text, end)
	return rest
}

func afterQuote(text string, backslashEscapes bool) string {
	for i := 1; i < len(text); i++ {
		if text[i] == text[0] {
			return text[i+1:]
		}
		if text[i] == '\\' && backslashEscapes {
			i++
		}
	}
	return ""
}
