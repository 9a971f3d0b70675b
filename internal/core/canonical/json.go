// Package canonical gives equal JSON one spelling. Stored fingerprints are hashes of that spelling, so it must never change.
//
// RFC 8785 and encoding/json do not fit. They round numbers or replace broken characters, which makes different events equal.
package canonical

import (
	"bytes"
	"slices"
	"strings"
)

// MaxDepth limits the nesting of objects and arrays. It bounds the stack, and how often sorting moves a byte.
const MaxDepth = 100

// BOM is the byte order mark of UTF-8.
const BOM = "\xef\xbb\xbf"

// TrimStart removes a byte order mark and the white space before a JSON text.
func TrimStart(text []byte) []byte {
	return bytes.TrimLeft(bytes.TrimPrefix(text, []byte(BOM)), " \t\r\n")
}

// JSON returns the payload without white space, with sorted members, and with one spelling for each string and number. It leaves
// out the trace of a CloudEvent and the ignored members. Their paths are names joined by dots, and pass through arrays.
//
// A payload that is not JSON, or is nested deeper than [MaxDepth], is returned as it is. So is a bare number, because binary data
// or a version such as 1.10 can look like one.
func JSON(payload []byte, ignored ...string) []byte {
	r := rewriter{in: TrimStart(payload)}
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

// rewriter copies JSON from in to out. A method that is named after a part of JSON reports whether that part was valid.
type rewriter struct {
	in, out []byte
	at      int
	// members is a stack with the members of all open objects.
	members []member
}

// member is the position of "name":value in the output.
type member struct{ start, colon, end int }

func (r *rewriter) value(depth int, ignored []string) bool {
	r.skipSpace()
	switch r.peek() {
	case '{':
		return depth < MaxDepth && r.object(depth+1, ignored)
	case '[':
		return depth < MaxDepth && r.array(depth+1, ignored)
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

// descend returns the rest of the paths that lead through a member, and reports whether one ends there.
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

// withoutTrace removes the attributes that a producer renews each time it sends a CloudEvent.
func (r *rewriter) withoutTrace(members []member) []member {
	if !slices.ContainsFunc(members, func(m member) bool { return string(r.name(m)) == "specversion" }) {
		return members
	}
	return slices.DeleteFunc(members, func(m member) bool {
		return string(r.name(m)) == "traceparent" || string(r.name(m)) == "tracestate"
	})
}

// writeSorted replaces the output from start on by an object with the members.
func (r *rewriter) writeSorted(start int, members []member) {
	slices.SortFunc(members, func(a, b member) int {
		if order := bytes.Compare(r.name(a), r.name(b)); order != 0 {
			return order
		}
		// Members with one name keep their order, because decoders disagree on which one counts.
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

// peek returns the next byte. At the end it returns 0, which is valid nowhere in JSON.
func (r *rewriter) peek() byte {
	if r.at < len(r.in) {
		return r.in[r.at]
	}
	return 0
}
