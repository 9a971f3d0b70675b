// Package canonical gives equal JSON one spelling. Stored fingerprints are hashes of that spelling, so it must never change.
//
// RFC 8785 and encoding/json do not fit. They round numbers or replace broken characters, which makes different events equal.
package canonical

import (
	"bytes"
	"math"
	"strings"
	"sync"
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
	r := newRewriter(TrimStart(payload), ignored)
	defer r.release()
	if !r.text() {
		return payload
	}
	return bytes.Clone(r.out)
}

// Borrow is [JSON] without a copy of the result, which is valid only until you call release.
func Borrow(payload []byte) (text []byte, release func()) {
	r := newRewriter(TrimStart(payload), nil)
	if !r.text() {
		return payload, r.release
	}
	return r.out, r.release
}

// rewriter copies JSON from in to out. A method that is named after a part of JSON gets the position of that part in the input. It
// returns the position behind the part, or invalid.
//
// Most parts already have their canonical spelling. The methods only move past those, and flush copies many of them at once.
type rewriter struct {
	in, out []byte
	// flushed is the position of the first byte of the input that is neither copied nor left out.
	flushed int
	// members is a stack with the members of all open objects.
	members []member
	// ignored has the paths to leave out, relative to the current value.
	ignored []string
}

// rewriters keeps the buffers for the next payload, because sorting needs room for two copies of it.
var rewriters = sync.Pool{New: func() any { return new(rewriter) }}

func newRewriter(in []byte, ignored []string) *rewriter {
	r, _ := rewriters.Get().(*rewriter)
	r.in, r.ignored = in, ignored
	return r
}

func (r *rewriter) release() {
	// Steady traffic would keep the buffers of one huge payload alive.
	if len(r.in) <= 1<<20 {
		*r = rewriter{out: r.out[:0], members: r.members[:0]}
		rewriters.Put(r)
	}
}

// text rewrites the whole input, and reports whether it is valid JSON other than a number.
func (r *rewriter) text() bool {
	if strings.IndexByte(`{["tfn`, r.peek(0)) < 0 || r.next(r.value(0, 0)) != len(r.in) {
		return false
	}
	r.flush(len(r.in))
	return true
}

// invalid is a position beyond each input. No part of JSON begins there, so the next step fails as well.
const invalid = math.MaxInt

func (r *rewriter) value(at, depth int) int {
	at = r.next(at)
	switch c := r.peek(at); {
	case c == '"':
		return r.string(at)
	case c == '{' && depth < MaxDepth:
		return r.object(at, depth+1)
	case c == '[' && depth < MaxDepth:
		return r.array(at, depth+1)
	case c == 't':
		return r.literal(at, "true")
	case c == 'f':
		return r.literal(at, "false")
	case c == 'n':
		return r.literal(at, "null")
	}
	return r.number(at)
}

func (r *rewriter) array(at, depth int) int {
	if at = r.next(at + 1); r.peek(at) != ']' {
		at = r.next(r.value(at, depth))
		for r.peek(at) == ',' {
			at = r.next(r.value(at+1, depth))
		}
	}
	if r.peek(at) != ']' {
		return invalid
	}
	return at + 1
}

// position returns where a byte of the input will be in the output.
func (r *rewriter) position(at int) int { return len(r.out) + at - r.flushed }

// flush copies the input up to a position.
func (r *rewriter) flush(at int) { r.leaveOut(at, at) }

// leaveOut copies the input up to start, and skips it from there up to end.
func (r *rewriter) leaveOut(start, end int) {
	r.out, r.flushed = append(r.out, r.in[r.flushed:start]...), end
}

// next leaves out white space, and returns the position behind it. It is small enough to be inlined.
func (r *rewriter) next(at int) int {
	if at < len(r.in) && r.in[at] <= ' ' {
		return r.skipSpace(at)
	}
	return at
}

func (r *rewriter) skipSpace(start int) int {
	at := start
	for c := r.peek(at); c == ' ' || c == '\n' || c == '\t' || c == '\r'; c = r.peek(at) {
		at++
	}
	r.leaveOut(start, at)
	return at
}

// peek returns a byte of the input. Beyond the end it returns 0, which is valid nowhere in JSON.
func (r *rewriter) peek(at int) byte {
	if uint(at) < uint(len(r.in)) {
		return r.in[at]
	}
	return 0
}
