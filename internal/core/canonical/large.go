package canonical

import (
	"bytes"
	"cmp"
	"math"
	"slices"
)

// Sorting an object in the output takes a second copy of it and 32 bytes for each member, and the
// buffers leave garbage as they grow. That's fastest for ordinary payloads, but can take 40 times
// the input's size. So a large input is surveyed first, which lets each buffer be allocated once,
// and its large objects are sorted before they're written.
const (
	// These are sizes in bytes.
	minLargeInput     = 256 << 10
	minLargeContainer = 8 << 10

	// maxExpansion is how much longer the canonical form can be, as when \n becomes \u000a.
	maxExpansion = 3
)

// container describes a large object or array.
type container struct {
	closingBracket int
	members        int // An array has none.
}

// largeMember locates a member in the input, and its canonical name in the output. The offsets have
// 32 bits because a member can be as short as `"":0,`.
type largeMember struct {
	pos       uint32
	nameStart uint32
	nameEnd   uint32
}

func isLarge(in []byte) bool {
	return len(in) >= minLargeInput
}

// survey finds the large containers and allocates the output. It doesn't validate the input, but
// returns false if it notices that rewriting would fail.
func (r *rewriter) survey(depth int) bool {
	// A number grows by its trailing zeros, as in 1e9, or by an exponent, as in 0.5.
	const exponentGrowth, fractionGrowth = len(zeroPadding) - len("e9"), 2

	type opened struct{ pos, colons int }
	stack := make([]opened, 0, MaxDepth)
	large := make(map[int]container)
	size := len(r.in)

	for pos := 0; pos < len(r.in); pos++ {
		switch c := r.in[pos]; c {
		case '"':
			pos = closingQuote(r.in, pos)
		case '{', '[':
			if depth+len(stack) == MaxDepth {
				return false
			}
			stack = append(stack, opened{pos: pos})
		case ':', '}', ']':
			if len(stack) == 0 {
				return false
			}
			top := &stack[len(stack)-1]
			if c == ':' {
				top.colons++
				continue
			}
			if pos-top.pos >= minLargeContainer {
				large[top.pos] = container{closingBracket: pos, members: top.colons}
			}
			stack = stack[:len(stack)-1]
		case 'e', 'E':
			if isDigit(r.peek(pos - 1)) {
				size += exponentGrowth
			}
		case '.':
			size += fractionGrowth
		}
	}
	if len(stack) > 0 {
		return false
	}

	for _, escape := range []string{`\b`, `\f`, `\n`, `\r`, `\t`} {
		size += bytes.Count(r.in, []byte(escape)) * (len(`\u0000`) - len(escape))
	}

	// The last term leaves room to sort a small object.
	r.out = make([]byte, 0, size+maxExpansion*minLargeContainer)
	if uint64(len(r.in))*maxExpansion <= math.MaxUint32 {
		r.large = large
	}
	return true
}

// scanLargeObject is like [rewriter.scanObject], but writes the members in their final order.
func (r *rewriter) scanLargeObject(pos, depth, count int) int {
	r.flush(pos + 1)
	bodyOffset := len(r.out)

	members, end := r.scanNames(pos, count)
	if end == invalid {
		return invalid
	}
	slices.SortFunc(members, func(a, b largeMember) int {
		order := bytes.Compare(r.out[a.nameStart:a.nameEnd], r.out[b.nameStart:b.nameEnd])
		return cmp.Or(order, cmp.Compare(a.pos, b.pos))
	})

	r.out = r.out[:bodyOffset]
	for i, m := range members {
		if i > 0 {
			r.out = append(r.out, ',')
		}

		r.flushed = int(m.pos)
		pos := r.scanMember(int(m.pos), depth)
		if c := r.peek(pos); c != ',' && c != '}' {
			return invalid
		}
		r.flush(pos)
		r.members = r.members[:len(r.members)-1]
	}

	r.flushed = end
	return end + 1
}

// scanNames writes only the names of an object's members to the output, and returns the position of
// the closing brace.
func (r *rewriter) scanNames(pos, count int) (members []largeMember, end int) {
	// Invalid input can have more colons than it has room for members.
	members = make([]largeMember, 0, min(count, (r.large[pos].closingBracket-pos)/len(`"":0,`)))

	for r.peek(pos) != '}' {
		r.flushed = pos + 1
		start := r.skipSpace(pos + 1)
		if r.peek(start) != '"' || len(members) == cap(members) {
			return nil, invalid
		}

		nameStart := r.outputOffset(start + 1)
		nameEnd := r.scanString(start)
		if nameEnd == invalid {
			return nil, invalid
		}
		r.flush(nameEnd - 1)

		//nolint:gosec // The survey has checked that offsets fit.
		members = append(members, largeMember{pos: uint32(start), nameStart: uint32(nameStart), nameEnd: uint32(len(r.out))})

		pos = skipValue(r.in, nameEnd, r.large)
		if c := r.peek(pos); c != ',' && c != '}' {
			return nil, invalid
		}
	}
	return members, pos
}
