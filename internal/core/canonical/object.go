package canonical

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
	if count := r.large[pos].members; count > 0 {
		return r.scanLargeObject(pos, depth, count)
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
	r.sortMembers(members)
	r.replaceBody(bodyOffset, members)

	r.members = r.members[:firstMember]
	return pos + 1
}

// scanMember scans a "name":value pair and the whitespace after it. It pushes the member onto
// r.members.
func (r *rewriter) scanMember(pos, depth int) int {
	if r.peek(pos) != '"' {
		return invalid
	}
	m := member{start: r.outputOffset(pos)}

	nameStart := pos
	pos = r.scanString(pos)
	if depth == 1 && pos != invalid {
		switch string(r.in[nameStart:pos]) {
		case `"TopicArn"`, `"detail-type"`, `"messageType"`:
			r.mayBeEnvelope = true
		}
	}

	pos = r.skipSpace(pos)
	if r.peek(pos) != ':' {
		return invalid
	}
	m.colon = r.outputOffset(pos)

	pos = r.scanValue(pos+1, depth)
	m.end = r.outputOffset(pos)
	r.members = append(r.members, m)

	return r.skipSpace(pos)
}

// name returns a member's canonical name without the quotes. The name must have been flushed.
func (r *rewriter) name(m member) []byte {
	return r.out[m.start+1 : m.colon-1]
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
