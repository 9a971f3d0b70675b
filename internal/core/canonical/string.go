package canonical

import (
	"bytes"
	"encoding/binary"
	"encoding/hex"
	"math/bits"
	"strings"
	"unicode/utf16"
	"unicode/utf8"
)

// For speed, strings are scanned and compared one word (a uint64) at a time.
const (
	wordSize    = 8
	bitsPerByte = 8
)

// scanString scans a string and normalizes its escape sequences. Invalid UTF-8 is left alone, so
// that different strings in another encoding stay different.
func (r *rewriter) scanString(start int) int {
	in := r.in
	pos := start + 1

	for pos < len(in) {
		// Skip ordinary characters a word at a time.
		if pos+wordSize <= len(in) {
			mask := specialByteMask(binary.LittleEndian.Uint64(in[pos : pos+wordSize]))
			if mask == 0 {
				pos += wordSize
				continue
			}
			pos += bits.TrailingZeros64(mask) / bitsPerByte
		}

		switch c := in[pos]; {
		case c == '"':
			return pos + 1
		case c == '\\':
			pos = r.scanEscape(pos)
		case c < ' ':
			return invalid // JSON requires control characters to be escaped.
		default:
			pos++
		}
	}
	return invalid
}

// specialByteMask checks all the bytes of a little-endian word at once for quotes, backslashes and
// control characters. It returns 0 if there are none. Otherwise, the lowest set bit of the result
// is in the first such byte.
func specialByteMask(word uint64) uint64 {
	const (
		eachByte = 0x0101010101010101 // Multiplying a byte by this repeats it across the word.
		highBits = eachByte << 7
	)

	// Subtracting n from a byte that's less than n wraps around, which sets the byte's high bit. To
	// test for equality, XOR first turns the matching bytes into zeros, which are less than 1.
	quotes := (word ^ eachByte*'"') - eachByte
	backslashes := (word ^ eachByte*'\\') - eachByte
	controls := word - eachByte*' '

	// Exclude non-ASCII bytes, whose high bit was set to begin with.
	return (quotes | backslashes | controls) &^ word & highBits
}

// scanEscape replaces an escaped character with its canonical form.
func (r *rewriter) scanEscape(start int) int {
	char, size, ok := decodeChar(r.in[start:])
	if !ok {
		return invalid
	}

	r.drop(start, start+size)
	r.out = appendChar(r.out, char)
	return start + size
}

// Unquote decodes a valid JSON string, in which an unpaired surrogate becomes U+FFFD. The result
// may share memory with quoted. Package jsontext would allocate six bytes for each line break in
// canonical text.
func Unquote(quoted []byte) []byte {
	text := quoted[1 : len(quoted)-1]
	if bytes.IndexByte(text, '\\') < 0 {
		return text
	}

	const controlPrefix = `\u000`
	out := make([]byte, 0, len(text)-len(controlPrefix)*bytes.Count(text, []byte(controlPrefix)))
	for {
		i := bytes.IndexByte(text, '\\')
		if i < 0 {
			return append(out, text...)
		}

		char, size, _ := decodeChar(text[i:])
		out = append(out, text[:i]...)
		out = utf8.AppendRune(out, char)
		text = text[i+max(size, 1):]
	}
}

// decodeChar is like [decodeEscape], but combines two escape sequences that form a surrogate pair.
func decodeChar(text []byte) (char rune, size int, ok bool) {
	char, size, ok = decodeEscape(text)
	if !utf16.IsSurrogate(char) {
		return char, size, ok
	}

	low, lowSize, hasLow := decodeEscape(text[size:])
	if combined := utf16.DecodeRune(char, low); hasLow && combined != utf8.RuneError {
		return combined, size + lowSize, true
	}
	return char, size, true
}

// decodeEscape decodes the escape sequence at the start of text. It returns false if there isn't a
// valid one.
func decodeEscape(text []byte) (char rune, size int, ok bool) {
	const (
		shortSize   = len(`\n`)
		unicodeSize = len(`\u0000`)

		// After a backslash, each byte of shortCodes stands for the corresponding byte of
		// shortChars.
		shortCodes = `"\/bfnrt`
		shortChars = "\"\\/\b\f\n\r\t"
	)

	if len(text) < shortSize || text[0] != '\\' {
		return 0, 0, false
	}
	code := text[1]
	if i := strings.IndexByte(shortCodes, code); i >= 0 {
		return rune(shortChars[i]), shortSize, true
	}

	if len(text) < unicodeSize || code != 'u' {
		return 0, 0, false
	}
	var codeUnit [2]byte
	if _, err := hex.Decode(codeUnit[:], text[len(`\u`):unicodeSize]); err != nil {
		return 0, 0, false
	}
	return rune(binary.BigEndian.Uint16(codeUnit[:])), unicodeSize, true
}

// appendChar appends the canonical form of char. A character is escaped only if JSON requires it,
// or if it's an unpaired surrogate, which UTF-8 can't represent.
func appendChar(out []byte, char rune) []byte {
	switch {
	case char == '"' || char == '\\':
		out = append(out, '\\')
		return utf8.AppendRune(out, char)
	case char < ' ' || utf16.IsSurrogate(char):
		codeUnit := []byte{byte(char >> bitsPerByte & 0xff), byte(char & 0xff)}
		out = append(out, `\u`...)
		return hex.AppendEncode(out, codeUnit)
	default:
		return utf8.AppendRune(out, char)
	}
}
