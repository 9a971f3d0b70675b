package display

import (
	"bytes"
	"encoding/hex"
	"fmt"
	"regexp"
	"strconv"
	"strings"
	"unicode"
	"unicode/utf16"
	"unicode/utf8"
)

// maxShortEscape is the highest code point that fits in \uXXXX. Higher ones are written as
// \UXXXXXXXX, as in Go. Both forms need a fixed length, or [Unescape] couldn't tell their digits
// from the text that follows.
const maxShortEscape = 0xffff

var (
	unicodeEscapePattern = regexp.MustCompile(`\\u[0-9a-f]{4}|\\U[0-9a-f]{8}`)
	byteEscapePattern    = regexp.MustCompile(`\\x[0-9a-f]{2}`)
)

// escape replaces invalid UTF-8, invisible characters and characters that reorder text with escape
// sequences. A hostile producer could otherwise use them to disguise an event ID.
func escape(text string) string {
	var b strings.Builder
	for i, r := range text {
		_, size := utf8.DecodeRuneInString(text[i:])
		isInvalidByte := r == utf8.RuneError && size == 1
		isVisible := unicode.IsGraphic(r) && !unicode.IsSpace(r)

		switch {
		case isInvalidByte:
			fmt.Fprintf(&b, `\x%02x`, text[i])
		case isVisible || r == ' ':
			b.WriteRune(r)
		case r > maxShortEscape:
			fmt.Fprintf(&b, `\U%08x`, r)
		default:
			fmt.Fprintf(&b, `\u%04x`, r)
		}
	}
	return b.String()
}

// Unescape reverses the \uXXXX and \UXXXXXXXX sequences that this package writes, so that an
// operator can paste an ID as it was displayed. Sequences that it wouldn't have written, such as
// \u0041 for "A", are left alone.
func Unescape(text string) string {
	return unicodeEscapePattern.ReplaceAllStringFunc(text, func(sequence string) string {
		r, _, _, err := strconv.UnquoteChar(sequence, 0)
		if err != nil || escape(string(r)) != sequence {
			return sequence
		}
		return string(r)
	})
}

// UnescapeBytes is like [Unescape], but also reverses the \xXX sequences of invalid UTF-8, which only an
// ordering key can contain.
func UnescapeBytes(text string) string {
	return byteEscapePattern.ReplaceAllStringFunc(Unescape(text), func(sequence string) string {
		// The pattern only matches valid digits.
		decoded, _ := hex.DecodeString(sequence[len(`\x`):])
		return string(decoded)
	})
}

// EscapeJSON escapes the control characters that JSON allows in strings, because a terminal would
// interpret them. The result decodes to the same value as text.
func EscapeJSON(text []byte) []byte {
	var b bytes.Buffer
	for _, r := range string(text) {
		if r == '\n' || unicode.IsGraphic(r) {
			b.WriteRune(r)
			continue
		}
		for _, codeUnit := range utf16.AppendRune(nil, r) {
			fmt.Fprintf(&b, `\u%04x`, codeUnit)
		}
	}
	return b.Bytes()
}

// IsInvisible is true for all whitespace but the plain space, and for characters such as the byte
// order mark.
func IsInvisible(r rune) bool {
	return r != ' ' && unicode.In(r, unicode.White_Space, unicode.Cc, unicode.Cf)
}
