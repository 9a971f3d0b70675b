package canonical

import (
	"bytes"
	"encoding/binary"
	"encoding/hex"
	"math/bits"
	"strconv"
	"strings"
	"unicode/utf16"
	"unicode/utf8"
)

// zeros is the longest padding of a number. An exponent takes the place of more, so that 1e999999999 stays short.
const zeros = "000000000"

func (r *rewriter) literal(at int, word string) int {
	if !bytes.HasPrefix(r.in[at:], []byte(word)) {
		return invalid
	}
	return at + len(word)
}

// string keeps invalid UTF-8 as it is, so that texts in other encodings stay different.
func (r *rewriter) string(at int) int {
	in := r.in
	for at++; at < len(in); {
		if at+8 <= len(in) {
			marks := markSpecial(binary.LittleEndian.Uint64(in[at : at+8]))
			if marks == 0 {
				at += 8
				continue
			}
			at += bits.TrailingZeros64(marks) / 8
		}
		switch c := in[at]; {
		case c == '"':
			return at + 1
		case c == '\\' || c < ' ':
			at = r.escape(at)
		default:
			at++
		}
	}
	return invalid
}

// markSpecial tests 8 bytes at once. Its lowest set bit is in the first byte that is a quote, a backslash or a control character.
func markSpecial(word uint64) uint64 {
	const ones = 0x0101010101010101
	// If a byte is smaller than what is subtracted, it wraps around, which sets its high bit. Bytes that had that bit are dropped.
	quotes, backslashes, controls := (word^ones*'"')-ones, (word^ones*'\\')-ones, word-ones*' '
	return (quotes | backslashes | controls) &^ word & (ones << 7)
}

func (r *rewriter) escape(start int) int {
	c, size := unescape(r.in[start:])
	if size == 0 {
		return invalid
	}
	at := start + size
	if utf16.IsSurrogate(c) {
		low, size := unescape(r.in[at:])
		if pair := utf16.DecodeRune(c, low); pair != utf8.RuneError {
			c, at = pair, at+size
		}
	}
	r.leaveOut(start, at)
	switch {
	case c == '"' || c == '\\':
		r.out = utf8.AppendRune(append(r.out, '\\'), c)
	case c < ' ' || utf16.IsSurrogate(c):
		r.out = hex.AppendEncode(append(r.out, `\u`...), []byte{byte(c >> 8 & 0xff), byte(c & 0xff)})
	default:
		r.out = utf8.AppendRune(r.out, c)
	}
	return at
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
func (r *rewriter) number(start int) int {
	at, isNegative := start, r.peek(start) == '-'
	if isNegative {
		at++
	}
	whole, at := r.digits(at)
	if len(whole) == 0 || len(whole) > 1 && whole[0] == '0' {
		return invalid
	}
	var fraction []byte
	if r.peek(at) == '.' {
		if fraction, at = r.digits(at + 1); len(fraction) == 0 {
			return invalid
		}
	}
	exponent := -int64(len(fraction))
	if c := r.peek(at); c == 'e' || c == 'E' {
		from := at + 1
		if at++; r.peek(at) == '+' || r.peek(at) == '-' {
			at++
		}
		_, at = r.digits(at)
		written, err := strconv.ParseInt(string(r.in[from:at]), 10, 32)
		if err != nil {
			return invalid
		}
		exponent += written
	} else if whole[0] != '0' && (r.in[at-1] != '0' || len(fraction) == 0 && len(whole) <= len(zeros)) {
		// Such a number has no zeros to remove.
		return at
	}
	r.leaveOut(start, at)
	digits := bytes.TrimLeft(append(append(make([]byte, 0, 32), whole...), fraction...), "0")
	if isNegative && len(digits) > 0 {
		r.out = append(r.out, '-')
	}
	significant := bytes.TrimRight(digits, "0")
	r.out = appendDecimal(r.out, significant, exponent+int64(len(digits)-len(significant)))
	return at
}

func (r *rewriter) digits(start int) (digits []byte, end int) {
	for end = start; '0' <= r.peek(end) && r.peek(end) <= '9'; {
		end++
	}
	if end == start {
		return nil, end
	}
	return r.in[start:end], end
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
