package canonical

import (
	"bytes"
	"encoding/json"
	"unicode/utf8"
)

// Members returns the same as json.Unmarshal into a map, but is several times as fast. The values may be parts of text.
func Members(text []byte) (members map[string]json.RawMessage, err error) {
	r := newRewriter(text, nil)
	defer r.release()
	if members = r.plainMembers(); len(members) == 0 {
		members = nil
		err = json.Unmarshal(text, &members)
	}
	return members, err
}

// plainMembers returns nothing unless the input is an object whose names need no decoding.
func (r *rewriter) plainMembers() map[string]json.RawMessage {
	members, at := map[string]json.RawMessage{}, r.next(0)
	for separator := byte('{'); r.peek(at) == separator; separator = ',' {
		quote := r.next(at + 1)
		if r.peek(quote) != '"' {
			return nil
		}
		nameEnd := r.string(quote)
		colon := r.next(nameEnd)
		if r.peek(colon) != ':' {
			return nil
		}
		name, start := r.in[quote+1:nameEnd-1], r.next(colon+1)
		end := r.value(start, 1)
		if end == invalid || bytes.ContainsRune(name, '\\') || !utf8.Valid(name) {
			return nil
		}
		members[string(name)], at = r.in[start:end], r.next(end)
	}
	if r.peek(at) != '}' || r.next(at+1) != len(r.in) {
		return nil
	}
	return members
}
