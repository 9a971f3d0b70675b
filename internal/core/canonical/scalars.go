package canonical

import (
	"bytes"
	"encoding/hex"
	"strconv"
	"strings"
	"unicode/utf16"
	"unicode/utf8"
)

// zeros is the longest padding of a number. An exponent takes the place of more, so that 1e999999999 stays short.
const zeros = "000000000"

func (r *rewriter) literal(word string) bool {
	if !bytes.HasPrefix(r.in[r.at:], []byte(word)) {
		return false
	}
	r.at += len(word)
	r.out = append(r.out, word...)
	return true
}

// string keeps invalid UTF-8 as it is, so that texts in other encodings stay different.
func (r *rewriter) string() bool {
	if !r.punctuation('"') {
		return false
	}
	for {
		rest, n := r.in[r.at:], 0
		for n < len(rest) && rest[n] >= ' ' && rest[n] != '"' && rest[n] != '\\' {
			n++
		}
		r.at += n
		r.out = append(r.out, rest[:n]...)
		if r.skip('"') {
			r.out = append(r.out, '"')
			return true
		}
		if !r.escape() {
			return false
		}
	}
}

func (r *rewriter) escape() bool {
	c, size := unescape(r.in[r.at:])
	r.at += size
	if utf16.IsSurrogate(c) {
		low, size := unescape(r.in[r.at:])
		if pair := utf16.DecodeRune(c, low); pair != utf8.RuneError {
			c, r.at = pair, r.at+size
		}
	}
	switch {
	case c == '"' || c == '\\':
		r.out = utf8.AppendRune(append(r.out, '\\'), c)
	case c < ' ' || utf16.IsSurrogate(c):
		r.out = hex.AppendEncode(append(r.out, `\u`...), []byte{byte(c >> 8 & 0xff), byte(c & 0xff)})
	default:
		r.out = utf8.AppendRune(r.out, c)
	}
	return size > 0
}

// unescape decodes the escape at the start of text. The size is 0 if there is none.
func unescape(text []byte) (c rune, size int) {
	if len(text) < 2 || text[0] != '\\' {
		return 0, 0
	}
	if i := strings.IndexByte(`"\/bfnrt`, text[1]); i >= 0 {
		return rune("\"\\/\b\f\n\r\t"[i]), 2
	}
	if len(text) < 6 || text[1] != 'u' {
		return 0, 0
	}
	var unit [2]byte
	if _, err := hex.Decode(unit[:], text[2:6]); err != nil {
		return 0, 0
	}
	return rune(unit[0])<<8 | rune(unit[1]), 6
}

// number works on the digits, so nothing is rounded. An exponent of more than 32 bits counts as invalid.
func (r *rewriter) number() bool {
	isNegative := r.skip('-')
	whole := r.skipDigits()
	if len(whole) == 0 || len(whole) > 1 && whole[0] == '0' {
		return false
	}
	var fraction []byte
	if r.skip('.') {
		if fraction = r.skipDigits(); len(fraction) == 0 {
			return false
		}
	}
	exponent := -int64(len(fraction))
	if r.skip('e') || r.skip('E') {
		start := r.at
		_ = r.skip('+') || r.skip('-')
		r.skipDigits()
		written, err := strconv.ParseInt(string(r.in[start:r.at]), 10, 32)
		if err != nil {
			return false
		}
		exponent += written
	}
	digits := bytes.TrimLeft(append(append(make([]byte, 0, 32), whole...), fraction...), "0")
	if isNegative && len(digits) > 0 {
		r.out = append(r.out, '-')
	}
	significant := bytes.TrimRight(digits, "0")
	r.out = appendDecimal(r.out, significant, exponent+int64(len(digits)-len(significant)))
	return true
}

func (r *rewriter) skipDigits() []byte {
	start := r.at
	for '0' <= r.peek() && r.peek() <= '9' {
		r.at++
	}
	return r.in[start:r.at]
}

// appendDecimal appends the digits times ten to the power of the exponent.
func appendDecimal(out, digits []byte, exponent int64) []byte {
	switch point := int64(len(digits)) + exponent; {
	case len(digits) == 0:
		return append(out, '0')
	case 0 <= exponent && exponent <= int64(len(zeros)):
		return append(append(out, digits...), zeros[:exponent]...)
	case exponent < 0 && point > 0:
		return append(append(append(out, digits[:point]...), '.'), digits[point:]...)
	}
	return strconv.AppendInt(append(append(out, digits...), 'e'), exponent, 10)
}
