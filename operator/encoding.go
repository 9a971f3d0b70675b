package operator

import (
	"bytes"
	"encoding/json"
	"unicode/utf8"
)

// This file finds what editors and shells add to a text, or change in it, without showing it.

// asMeant removes a line break that an editor has added to JSON. For any other such change of old, it says what the problem is.
func asMeant(text, old []byte) (meant []byte, problem string) {
	switch problem = misencoded(text, old); {
	case problem != "":
	case isBinary(text), isBinary(old) && !utf8.Valid(text):
		// In binary data, the byte of a line break may be a number.
	case isJSONDocument(old), isJSONDocument(text):
		if len(finalBreaks(old)) == 0 {
			text = bytes.TrimRight(text, "\r\n")
		}
	default:
		problem = changedLineBreaks(text, old)
	}
	return text, problem
}

// changedLineBreaks says what an editor seems to have done to the line breaks of old, or nothing.
func changedLineBreaks(text, old []byte) string {
	const (
		windows = "has the line breaks of Windows (CRLF), unlike the old one; save it with LF"
		extra   = "ends with a line break that the old one lacks; remove it"
	)
	crlf := []byte("\r\n")

	hasNewCRLF := bytes.Contains(text, crlf) && !bytes.Contains(old, crlf)
	hasLongerEnd := len(finalBreaks(text)) > len(finalBreaks(old))
	if !hasNewCRLF && !hasLongerEnd {
		return ""
	}

	// CRLF makes the end longer without adding a line break.
	if countFinalBreaks(text) <= countFinalBreaks(old) {
		return windows
	}

	// If the extra line break is the only CRLF, removing it is enough.
	if hasNewCRLF && bytes.Contains(bytes.TrimSuffix(text, crlf), crlf) {
		return windows + ". It also " + extra
	}
	return extra
}

func countFinalBreaks(text []byte) int {
	breaks := finalBreaks(text)
	return len(breaks) - bytes.Count(breaks, []byte("\r\n"))
}

// misencoded says what is wrong with the encoding of a text that replaces old, or nothing. It accepts each fault that old has.
func misencoded(text, old []byte) string {
	hasNew := func(mark string) bool {
		return bytes.HasPrefix(text, []byte(mark)) && !bytes.HasPrefix(old, []byte(mark))
	}
	switch {
	case hasNew("\ufeff"):
		return "begins with a byte order mark; save it as UTF-8 without one"
	case hasNew("\xff\xfe"), hasNew("\xfe\xff"):
		return "begins with the byte order mark of UTF-16; save it as UTF-8 without one"
	case isBinary(old), !utf8.Valid(old) && !beginsAsJSON(old):
		// Any bytes may replace those that were not UTF-8 text.
	case countControls(text) > countControls(old):
		return "has control characters, as UTF-16 has; save it as UTF-8 text"
	case !utf8.Valid(text) && utf8.Valid(old):
		return "is in another encoding, such as Windows-1252; save it as UTF-8"
	}
	return ""
}

func finalBreaks(text []byte) []byte { return text[len(bytes.TrimRight(text, "\r\n")):] }

// isJSONDocument is false for a bare number, which may as well be plain text.
func isJSONDocument(text []byte) bool { return json.Valid(text) && bytes.ContainsAny(text, `{["`) }

func beginsAsJSON(text []byte) bool { return len(text) > 0 && (text[0] == '{' || text[0] == '[') }

func isBinary(payload []byte) bool {
	// A protobuf message whose only field is a string can look like text. It consists of the tag of field 1, which equals a line
	// break, one byte for the length, and the string. If the length is 32 or more, countControls may find nothing in it.
	isOneString := len(payload) > 1 && payload[0] == '\n' && int(payload[1]) == len(payload)-2
	return isOneString || !beginsAsJSON(payload) && countControls(payload) > 0
}

func countControls(text []byte) (n int) {
	for _, b := range text {
		if b < ' ' && b != '\t' && b != '\r' && b != '\n' {
			n++
		}
	}
	return n
}
