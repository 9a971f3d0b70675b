package canonical

import (
	"bytes"
	"math"
	"strings"
	"sync"
)

// invalid is the position that the scan methods return for a syntax error. It's past the end of any
// input, so scanning from it fails too, and callers don't have to check for it after every step.
const invalid = math.MaxInt

// rewriterPool lets payloads reuse each other's buffers. They'd be costly to allocate for every
// message, because sorting needs room for two copies of the payload.
var rewriterPool = sync.Pool{
	New: func() any { return new(rewriter) },
}

// rewriter is a recursive descent parser that validates JSON and writes its canonical form in a
// single pass. Each scan method takes the input position where a piece of JSON starts, and returns
// the position just after it, or [invalid].
//
// Most of a typical payload is already canonical, so the output is written lazily. The scan methods
// simply move past such input, and it's copied in bulk once something has to be dropped, replaced
// or sorted.
type rewriter struct {
	in  []byte
	out []byte

	// flushed is the position of the first input byte that has been neither copied to out nor
	// dropped.
	flushed int

	// members is a stack of the members scanned so far in all open objects, with the innermost
	// object's on top.
	members []member

	// large describes the input's large objects and arrays by the position of their opening
	// bracket. It's nil unless the input is large.
	large map[int]container

	hasHugeExponent bool // See [Form].
	mayBeEnvelope   bool // See [Form].
}

// acquireRewriter takes a rewriter from the pool. The caller must release it.
func acquireRewriter(in []byte) *rewriter {
	// Steady traffic would keep the buffers for one huge payload in the pool indefinitely.
	if isLarge(in) {
		return &rewriter{in: in}
	}

	r, _ := rewriterPool.Get().(*rewriter) // The pool holds no other type.
	r.in = in
	return r
}

// release returns r to the pool. Neither r nor the output of a small input may be used afterward.
func (r *rewriter) release() {
	if isLarge(r.in) {
		return
	}

	*r = rewriter{out: r.out[:0], members: r.members[:0]}
	rewriterPool.Put(r)
}

// startsWithValue reports whether the input starts like a JSON value other than a number.
func (r *rewriter) startsWithValue() bool {
	const firstBytes = `{["tfn`
	return strings.IndexByte(firstBytes, r.peek(0)) >= 0
}

// rewrite writes the canonical form of the whole input to r.out, and reports whether the input
// could be parsed. The depth is as for [rewriter.scanValue].
func (r *rewriter) rewrite(depth int) bool {
	if isLarge(r.in) && !r.survey(depth) {
		return false
	}

	pos := r.scanValue(0, depth)
	pos = r.skipSpace(pos)
	if pos != len(r.in) {
		return false
	}

	r.flush(pos)
	return true
}

// scanValue scans a value of any type, along with the whitespace before it. The depth is the number
// of objects and arrays that enclose the value.
func (r *rewriter) scanValue(pos, depth int) int {
	pos = r.skipSpace(pos)

	switch r.peek(pos) {
	case '"':
		return r.scanString(pos)
	case '{':
		return r.scanObject(pos, depth+1)
	case '[':
		return r.scanArray(pos, depth+1)
	case 't':
		return r.scanLiteral(pos, "true")
	case 'f':
		return r.scanLiteral(pos, "false")
	case 'n':
		return r.scanLiteral(pos, "null")
	default:
		return r.scanNumber(pos)
	}
}

func (r *rewriter) scanArray(pos, depth int) int {
	if depth > MaxDepth {
		return invalid
	}

	pos = r.skipSpace(pos + 1)
	if r.peek(pos) == ']' {
		return pos + 1
	}

	for {
		pos = r.scanValue(pos, depth)
		pos = r.skipSpace(pos)

		switch r.peek(pos) {
		case ',':
			pos++
		case ']':
			return pos + 1
		default:
			return invalid
		}
	}
}

func (r *rewriter) scanLiteral(pos int, literal string) int {
	if !bytes.HasPrefix(r.in[pos:], []byte(literal)) {
		return invalid
	}
	return pos + len(literal)
}

// peek returns the input byte at pos. Past the end of the input it returns 0, which isn't valid
// anywhere in JSON.
func (r *rewriter) peek(pos int) byte {
	// The unsigned comparison lets the compiler eliminate the bounds check.
	if uint(pos) < uint(len(r.in)) {
		return r.in[pos]
	}
	return 0
}

// skipSpace drops any whitespace at pos and returns the position after it. The loop is in
// skipSpaceSlow so that this method stays small enough to be inlined.
func (r *rewriter) skipSpace(pos int) int {
	if pos < len(r.in) && r.in[pos] <= ' ' {
		return r.skipSpaceSlow(pos)
	}
	return pos
}

// skipSpaceSlow must not be inlined, or skipSpace would exceed the compiler's inlining budget and
// rewriting would be about 10% slower.
//
//go:noinline
func (r *rewriter) skipSpaceSlow(start int) int {
	end := start
	for isSpace(r.peek(end)) {
		end++
	}

	r.drop(start, end)
	return end
}

func isSpace(c byte) bool {
	return c == ' ' || c == '\n' || c == '\t' || c == '\r'
}

// drop omits r.in[start:end] from the output. It flushes everything before start, so the caller can
// append a replacement to r.out.
func (r *rewriter) drop(start, end int) {
	r.flush(start)
	r.flushed = end
}

// flush copies the pending input before pos to the output.
func (r *rewriter) flush(pos int) {
	r.out = append(r.out, r.in[r.flushed:pos]...)
	r.flushed = pos
}

// outputOffset returns the offset in r.out that the input byte at pos will have once it's flushed.
func (r *rewriter) outputOffset(pos int) int {
	return len(r.out) + pos - r.flushed
}
