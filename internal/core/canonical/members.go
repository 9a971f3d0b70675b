package canonical

import (
	"bytes"
	"encoding/json"
	"unicode/utf8"
)

// Members splits a JSON object into its members. It returns the same result as calling
// [json.Unmarshal] with a map, but is several times faster. The values may share memory with text.
func Members(text []byte) (map[string]json.RawMessage, error) {
	r := acquireRewriter(text, nil)
	defer r.release()

	if members, ok := r.splitObject(); ok {
		return members, nil
	}

	var members map[string]json.RawMessage
	err := json.Unmarshal(text, &members)
	return members, err
}

// splitObject is the fast path of [Members]. It succeeds only if the input is a valid, non-empty
// object whose names need no decoding. It uses the scan methods just to find where each name and
// value ends, and ignores their output.
func (r *rewriter) splitObject() (map[string]json.RawMessage, bool) {
	pos := r.skipSpace(0)
	if r.peek(pos) != '{' {
		return nil, false
	}

	members := make(map[string]json.RawMessage)
	for {
		name, value, end := r.splitMember(pos + 1)
		if end == invalid || needsDecoding(name) {
			return nil, false
		}
		members[string(name)] = value

		pos = r.skipSpace(end)
		if r.peek(pos) != ',' {
			break
		}
	}
	if r.peek(pos) != '}' {
		return nil, false
	}

	pos = r.skipSpace(pos + 1)
	if pos != len(r.in) {
		return nil, false
	}
	return members, true
}

// splitMember returns the name and value of the top-level member at pos, as they appear in the
// input. It also returns the position after the value, or [invalid].
func (r *rewriter) splitMember(pos int) (name, value []byte, end int) {
	const depth = 1

	nameStart := r.skipSpace(pos)
	if r.peek(nameStart) != '"' {
		return nil, nil, invalid
	}
	nameEnd := r.scanString(nameStart)

	colon := r.skipSpace(nameEnd)
	if r.peek(colon) != ':' {
		return nil, nil, invalid
	}

	valueStart := r.skipSpace(colon + 1)
	valueEnd := r.scanValue(valueStart, depth)
	if valueEnd == invalid {
		return nil, nil, invalid
	}

	return r.in[nameStart+1 : nameEnd-1], r.in[valueStart:valueEnd], valueEnd
}

// needsDecoding reports whether encoding/json would change name by resolving an escape sequence or
// replacing invalid UTF-8.
func needsDecoding(name []byte) bool {
	return bytes.ContainsRune(name, '\\') || !utf8.Valid(name)
}
