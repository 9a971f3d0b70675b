package canonical

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"math"
	"slices"
)

// member is the position of "name":value in the output.
type member struct {
	start, colon, end int
	// prefix has the first 8 bytes of the name, which decide most comparisons. Zeros pad a shorter name.
	prefix uint64
}

func (r *rewriter) object(at, depth int) int {
	start, outer := r.position(at+1), len(r.members)
	if at = r.next(at + 1); r.peek(at) != '}' {
		at = r.member(at, depth)
		for r.peek(at) == ',' {
			at = r.member(r.next(at+1), depth)
		}
	}
	if r.peek(at) != '}' {
		return invalid
	}
	r.flush(at)
	members := r.members[outer:]
	if depth == 1 {
		members = r.withoutTrace(members)
	}
	r.sort(members)
	r.replace(start, members)
	r.members = r.members[:outer]
	return at + 1
}

// member also leaves out the white space behind the value.
func (r *rewriter) member(at, depth int) int {
	if r.peek(at) != '"' {
		return invalid
	}
	start := r.position(at)
	if at = r.next(r.string(at)); r.peek(at) != ':' {
		return invalid
	}
	colon, isIgnored := r.position(at), false
	if len(r.ignored) == 0 {
		at = r.value(at+1, depth)
	} else {
		r.flush(at)
		outer := r.ignored
		r.ignored, isIgnored = descend(outer, r.out[start+1:colon-1])
		at = r.value(at+1, depth)
		r.ignored = outer
	}
	if !isIgnored {
		r.members = append(r.members, member{start: start, colon: colon, end: r.position(at)})
	}
	return r.next(at)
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

// sort orders members by their names. Members with one name keep their order, because decoders disagree on which one counts.
func (r *rewriter) sort(members []member) {
	r.out = slices.Grow(r.out, 8)
	for i := range members {
		name := r.name(members[i])
		members[i].prefix = binary.BigEndian.Uint64(name[:8]) &^ (math.MaxUint64 >> (8 * uint(len(name))))
	}
	if len(members) > 16 {
		slices.SortFunc(members, r.compare)
		return
	}
	// SortFunc would also use an insertion sort for so few, but it would call a function for each comparison.
	for i := 1; i < len(members); i++ {
		m, j := members[i], i
		for ; j > 0 && members[j-1].prefix >= m.prefix && (members[j-1].prefix > m.prefix || r.compare(members[j-1], m) > 0); j-- {
			members[j] = members[j-1]
		}
		members[j] = m
	}
}

func (r *rewriter) compare(a, b member) int {
	if a.prefix != b.prefix {
		return cmp.Compare(a.prefix, b.prefix)
	}
	return cmp.Or(bytes.Compare(r.name(a), r.name(b)), a.start-b.start)
}

// replace replaces the output from start on by the members.
func (r *rewriter) replace(start int, members []member) {
	out, end := r.out, len(r.out)
	for i, m := range members {
		if i > 0 {
			out = append(out, ',')
		}
		out = append(out, out[m.start:m.end]...)
	}
	r.out = append(out[:start], out[end:]...)
}

func (r *rewriter) name(m member) []byte { return r.out[m.start+1 : m.colon-1] }
