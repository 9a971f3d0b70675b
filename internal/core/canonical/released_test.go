package canonical_test

import (
	"bytes"
	"encoding/hex"
	"slices"
	"strconv"
	"strings"
	"unicode/utf16"
	"unicode/utf8"
)

// released is the code of commit b38fb6c, which has made fingerprints that are stored in users' databases. Never change this file.
func released(payload []byte, ignored ...string) []byte {
	r := rewriter{in: bytes.TrimLeft(bytes.TrimPrefix(payload, []byte("\xef\xbb\xbf")), " \t\r\n")}
	if strings.IndexByte(`{["tfn`, r.peek()) < 0 {
		return payload
	}
	r.out, r.members = make([]byte, 0, 2*len(payload)), make([]member, 0, min(32, len(payload)/8))
	isValid := r.value(0, ignored)
	if r.skipSpace(); !isValid || r.at < len(r.in) {
		return payload
	}
	return r.out
}

type rewriter struct {
	in, out []byte
	at      int
	members []member
}

type member struct{ start, colon, end int }

func (r *rewriter) value(depth int, ignored []string) bool {
	r.skipSpace()
	switch r.peek() {
	case '{':
		return depth < 100 && r.object(depth+1, ignored)
	case '[':
		return depth < 100 && r.array(depth+1, ignored)
	case '"':
		return r.string()
	case 't', 'f', 'n':
		return r.literal("true") || r.literal("false") || r.literal("null")
	}
	return r.number()
}

func (r *rewriter) array(depth int, ignored []string) bool {
	r.punctuation('[')
	for isFirst := true; !r.punctuation(']'); isFirst = false {
		if !isFirst && !r.punctuation(',') || !r.value(depth, ignored) {
			return false
		}
	}
	return true
}

func (r *rewriter) object(depth int, ignored []string) bool {
	start, outer := len(r.out), len(r.members)
	r.punctuation('{')
	for isFirst := true; !r.punctuation('}'); isFirst = false {
		if !isFirst && !r.punctuation(',') || !r.member(depth, ignored) {
			return false
		}
	}
	members := r.members[outer:]
	if depth == 1 {
		members = r.withoutTrace(members)
	}
	r.writeSorted(start, members)
	r.members = r.members[:outer]
	return true
}

func (r *rewriter) member(depth int, ignored []string) bool {
	m := member{start: len(r.out)}
	if !r.string() {
		return false
	}
	m.colon = len(r.out)
	below, isIgnored := descend(ignored, r.name(m))
	if !r.punctuation(':') || !r.value(depth, below) {
		return false
	}
	if m.end = len(r.out); !isIgnored {
		r.members = append(r.members, m)
	}
	return true
}

func descend(paths []string, name []byte) (below []string, isEnd bool) {
	for _, path := range paths {
		switch n := len(name); {
		case path == string(name):
			return nil, true
		case len(path) > n && path[n] == '.' && path[:n] == string(name):
			below = append(below, path[n+1:])
		}
	}
	return below, false
}

func (r *rewriter) withoutTrace(members []member) []member {
	if !slices.ContainsFunc(members, func(m member) bool { return string(r.name(m)) == "specversion" }) {
		return members
	}
	return slices.DeleteFunc(members, func(m member) bool {
		return string(r.name(m)) == "traceparent" || string(r.name(m)) == "tracestate"
	})
}

func (r *rewriter) writeSorted(start int, members []member) {
	slices.SortFunc(members, func(a, b member) int {
		if order := bytes.Compare(r.name(a), r.name(b)); order != 0 {
			return order
		}
		return a.start - b.start
	})
	out, end := r.out, len(r.out)
	for i, m := range members {
		if i > 0 {
			out = append(out, ',')
		}
		out = append(out, out[m.start:m.end]...)
	}
	r.out = append(append(out[:start+1], out[end:]...), '}')
}

func (r *rewriter) name(m member) []byte { return r.out[m.start+1 : m.colon-1] }

func (r *rewriter) punctuation(c byte) bool {
	if r.skipSpace(); !r.skip(c) {
		return false
	}
	r.out = append(r.out, c)
	return true
}

func (r *rewriter) skipSpace() {
	for c := r.peek(); c == ' ' || c == '\n' || c == '\t' || c == '\r'; c = r.peek() {
		r.at++
	}
}

func (r *rewriter) skip(c byte) bool {
	if r.peek() != c {
		return false
	}
	r.at++
	return true
}

func (r *rewriter) peek() byte {
	if r.at < len(r.in) {
		return r.in[r.at]
	}
	return 0
}

const zeros = "000000000"

func (r *rewriter) literal(word string) bool {
	if !bytes.HasPrefix(r.in[r.at:], []byte(word)) {
		return false
	}
	r.at += len(word)
	r.out = append(r.out, word...)
	return true
}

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
