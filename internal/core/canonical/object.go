package canonical

import (
	"slices"
)

// member locates one "name":value pair by its offsets in the rewriter's output.
type member struct {
	start int
	colon int
	end   int

	// prefix is the first 8 bytes of the name as a big-endian integer, padded with zeros if the
	// name is shorter. Prefixes sort in the same order as names, so most comparisons don't need to
	// read the names.
	prefix uint64
}

// scanObject writes an object's members to the output in their original order, and then rearranges
// them there.
func (r *rewriter) scanObject(pos, depth int) int {
	if depth > MaxDepth {
		return invalid
	}

	bodyOffset := r.outputOffset(pos + 1)
	firstMember := len(r.members)

	pos = r.skipSpace(pos + 1)
	if r.peek(pos) != '}' {
		pos = r.scanMember(pos, depth)
		for r.peek(pos) == ',' {
			pos = r.skipSpace(pos + 1)
			pos = r.scanMember(pos, depth)
		}
	}
	if r.peek(pos) != '}' {
		return invalid
	}
	r.flush(pos)

	members := r.members[firstMember:]
	isTopLevel := depth == 1
	if isTopLevel {
		members = r.removeTraceAttributes(members)
	}
	r.sortMembers(members)
	r.replaceBody(bodyOffset, members)

	r.members = r.members[:firstMember]
	return pos + 1
}

// scanMember scans a "name":value pair and the whitespace after it. It pushes the member onto
// r.members unless its path is ignored.
func (r *rewriter) scanMember(pos, depth int) int {
	if r.peek(pos) != '"' {
		return invalid
	}
	m := member{start: r.outputOffset(pos)}

	pos = r.scanString(pos)
	pos = r.skipSpace(pos)
	if r.peek(pos) != ':' {
		return invalid
	}
	m.colon = r.outputOffset(pos)

	isIgnored := false
	if len(r.ignored) == 0 {
		pos = r.scanValue(pos+1, depth)
	} else {
		// Paths are matched against the canonical name, so the name has to be in the output first.
		r.flush(pos)

		parentPaths := r.ignored
		r.ignored, isIgnored = matchPaths(parentPaths, r.name(m))
		pos = r.scanValue(pos+1, depth)
		r.ignored = parentPaths
	}

	if !isIgnored {
		m.end = r.outputOffset(pos)
		r.members = append(r.members, m)
	}
	return r.skipSpace(pos)
}

// name returns a member's canonical name without the quotes. The name must have been flushed.
func (r *rewriter) name(m member) []byte {
	return r.out[m.start+1 : m.colon-1]
}

// matchPaths reports whether one of the paths refers to the named member itself. If none does, it
// returns the paths that lead into the member, relative to its value.
func matchPaths(paths []string, name []byte) (subpaths []string, isMatch bool) {
	n := len(name)
	for _, path := range paths {
		if path == string(name) {
			return nil, true
		}
		if len(path) > n && path[n] == '.' && path[:n] == string(name) {
			subpaths = append(subpaths, path[n+1:])
		}
	}
	return subpaths, false
}

// removeTraceAttributes removes a CloudEvent's tracing attributes, which change each time the
// producer sends the event. Other objects keep all their members.
func (r *rewriter) removeTraceAttributes(members []member) []member {
	isCloudEvent := slices.ContainsFunc(members, func(m member) bool {
		return string(r.name(m)) == "specversion"
	})
	if !isCloudEvent {
		return members
	}

	return slices.DeleteFunc(members, func(m member) bool {
		name := r.name(m)
		return string(name) == "traceparent" || string(name) == "tracestate"
	})
}

// replaceBody replaces the output from bodyOffset onward with the comma-separated members. Since
// the members point into the old body, it builds the new body after the old one and then moves it
// into place.
func (r *rewriter) replaceBody(bodyOffset int, members []member) {
	out := r.out
	oldEnd := len(out)

	for i, m := range members {
		if i > 0 {
			out = append(out, ',')
		}
		out = append(out, out[m.start:m.end]...)
	}

	r.out = append(out[:bodyOffset], out[oldEnd:]...)
}
