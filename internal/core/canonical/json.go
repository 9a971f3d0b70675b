// Package canonical converts JSON to a canonical form, so that two encodings of the same value
// compare equal. Stored fingerprints and Debezium event IDs are hashes of that form, so it must
// never change.
//
// RFC 8785 and encoding/json aren't suitable for this, because rounding numbers or replacing
// invalid characters would make different events look the same.
package canonical

import "bytes"

// MaxDepth is the maximum nesting depth of objects and arrays. It bounds both the recursion and the
// cost of sorting, which moves each byte again for every object that encloses it.
const MaxDepth = 100

// BOM is the UTF-8 byte order mark.
const BOM = "\xef\xbb\xbf"

// JSON returns the canonical form of payload, which has no whitespace, sorted object members and
// normalized strings and numbers.
//
// A CloudEvent's tracing attributes are omitted, as are the members at the ignored paths. A path is
// a dot-separated list of member names. If it passes through an array, it applies to every element.
//
// A payload that isn't JSON or is nested deeper than [MaxDepth] is returned as is, without a copy.
// So is a bare number, because binary data or a version such as 1.10 can look like one.
func JSON(payload []byte, ignored ...string) []byte {
	r := acquireRewriter(TrimStart(payload), ignored)
	defer r.release()

	if ok := r.rewrite(); !ok {
		return payload
	}
	return bytes.Clone(r.out)
}

// Borrow is like [JSON], but returns a pooled buffer instead of a copy. The result is valid only
// until the caller calls release.
func Borrow(payload []byte) (text []byte, release func()) {
	r := acquireRewriter(TrimStart(payload), nil)
	if ok := r.rewrite(); !ok {
		return payload, r.release
	}
	return r.out, r.release
}

// TrimStart removes a leading byte order mark and any leading JSON whitespace from text.
func TrimStart(text []byte) []byte {
	return bytes.TrimLeft(bytes.TrimPrefix(text, []byte(BOM)), " \t\r\n")
}
