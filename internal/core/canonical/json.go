// Package canonical converts JSON to a canonical form, so that two encodings of the same value
// compare equal. Stored fingerprints and Debezium event IDs are hashes of that form, so it must
// never change.
//
// RFC 8785 and encoding/json aren't suitable for this, because rounding numbers or replacing
// invalid characters would make different events look the same.
package canonical

import (
	"bytes"
	"io"
)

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
	return New(payload, ignored...).Text
}

// Form is the result of [JSON]. Its methods derive further canonical forms by overwriting Text,
// since each copy could be three times as large as the payload.
type Form struct {
	Text []byte

	// MayBeEnvelope reports whether the payload has a member that's typical of the envelope of SNS,
	// EventBridge or MassTransit. Noting that while parsing saves a search of every payload.
	MayBeEnvelope bool

	// isRewritten is false if Text is the payload itself, which must not be modified.
	isRewritten bool

	// hasSpecVersion saves a second search of rewritten text.
	hasSpecVersion bool

	// hasHugeExponent reports whether rewriting has pushed an exponent beyond 32 bits. The canonical
	// form then isn't valid input itself.
	hasHugeExponent bool
}

// New is like [JSON], but returns a [Form].
func New(payload []byte, ignored ...string) Form {
	form, release := Borrow(payload, ignored...)
	defer release()

	if form.isRewritten && !isLarge(TrimStart(payload)) {
		form.Text = bytes.Clone(form.Text)
	}
	return form
}

// Borrow is like [New], but may use a pooled buffer. The result is valid only until the caller
// calls release.
func Borrow(payload []byte, ignored ...string) (form Form, release func()) {
	r := acquireRewriter(TrimStart(payload))
	if !r.startsWithValue() || !r.rewrite(0) {
		return Form{Text: payload}, r.release
	}

	form = Form{Text: omit(r.out, ignored), isRewritten: true, hasHugeExponent: r.hasHugeExponent}
	form.MayBeEnvelope = r.mayBeEnvelope
	if form.hasSpecVersion = MayBeCloudEvent(form.Text); form.hasSpecVersion {
		form.Text = omitTraceAttributes(form.Text)
	}
	return form, r.release
}

// MayBeCloudEvent returns false for most forms that aren't structured CloudEvents, without parsing.
func (f Form) MayBeCloudEvent() bool {
	if f.isRewritten {
		return f.hasSpecVersion
	}
	return MayBeCloudEvent(f.Text)
}

// Without is equivalent to New(f.Text, ignored...). It overwrites f.Text only if the result is
// shorter.
func (f Form) Without(ignored []string) Form {
	if f.hasHugeExponent {
		return New(f.Text, ignored...)
	}
	if f.isRewritten {
		f.Text = omit(f.Text, ignored)
	}
	return f
}

// Part is equivalent to JSON(value), for a value inside f.Text. It may overwrite that value.
func (f Form) Part(value []byte) []byte {
	if !f.isRewritten || f.hasHugeExponent {
		return JSON(value)
	}
	if !MayBeCloudEvent(value) {
		return value
	}
	return omitTraceAttributes(value)
}

// WriteElement writes the canonical form that value has as an element of a top-level array. It
// returns false if that array would have no canonical form.
func WriteElement(hash io.Writer, value []byte) bool {
	r := acquireRewriter(value)
	defer r.release()

	if !r.rewrite(1) {
		return false
	}
	_, err := hash.Write(r.out)
	return err == nil
}

// TrimStart removes a leading byte order mark and any leading JSON whitespace from text.
func TrimStart(text []byte) []byte {
	return bytes.TrimLeft(bytes.TrimPrefix(text, []byte(BOM)), " \t\r\n")
}
