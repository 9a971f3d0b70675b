package change

import (
	"bytes"
	"encoding/json"
	"unicode/utf8"
)

// These are the byte order marks that an editor may put at the start of a file.
const (
	bomUTF8    = "\ufeff"
	bomUTF16LE = "\xff\xfe"
	bomUTF16BE = "\xfe\xff"
)

// cleanEdited deals with the invisible changes that editors and shells make to text, such as a
// different encoding or an extra line break. It detects them by comparing text with the old
// payload.
//
// A line break added to the end of JSON has no meaning, so it's removed. Any other change might be
// deliberate, so it's left in place and described in problem, which completes the sentence "The new
// payload ...".
func cleanEdited(text, old []byte) (cleaned []byte, problem string) {
	if problem := encodingProblem(text, old); problem != "" {
		return text, problem
	}

	// In binary data, a byte that looks like a line break may be part of a number.
	staysBinary := isBinary(old) && !utf8.Valid(text)
	if isBinary(text) || staysBinary {
		return text, ""
	}

	isJSON := isJSONDocument(old) || isJSONDocument(text)
	if !isJSON {
		return text, lineBreakProblem(text, old)
	}

	hadFinalBreak := len(finalBreaks(old)) > 0
	if hadFinalBreak {
		return text, ""
	}
	return bytes.TrimRight(text, "\r\n"), ""
}

// encodingProblem says what is wrong with the encoding of text, or returns "". It accepts any flaw
// that old already had.
func encodingProblem(text, old []byte) string {
	if addsPrefix(text, old, bomUTF8) {
		return "starts with a byte order mark (BOM); save it as UTF-8 without a BOM"
	}
	if addsPrefix(text, old, bomUTF16LE) || addsPrefix(text, old, bomUTF16BE) {
		return "starts with a UTF-16 byte order mark (BOM); save it as UTF-8 without a BOM"
	}

	// If the old payload wasn't meant to be UTF-8 text, any bytes may replace it.
	hadOtherEncoding := !utf8.Valid(old) && !beginsAsJSON(old)
	if isBinary(old) || hadOtherEncoding {
		return ""
	}

	if countControls(text) > countControls(old) {
		return "contains control characters, so it may be UTF-16; save it as UTF-8 text"
	}
	if !utf8.Valid(text) && utf8.Valid(old) {
		return "seems to use another encoding, such as Windows-1252; save it as UTF-8"
	}
	return ""
}

func addsPrefix(text, old []byte, prefix string) bool {
	return bytes.HasPrefix(text, []byte(prefix)) && !bytes.HasPrefix(old, []byte(prefix))
}

// lineBreakProblem says what an editor seems to have done to the line breaks of old, or returns "".
func lineBreakProblem(text, old []byte) string {
	const (
		crlfProblem       = "has Windows line endings (CRLF), unlike the old one; save it with LF line endings"
		extraBreakProblem = "ends with a newline that the old one doesn't have; remove the newline"
	)
	crlf := []byte("\r\n")

	hasNewCRLF := bytes.Contains(text, crlf) && !bytes.Contains(old, crlf)
	hasLongerEnd := len(finalBreaks(text)) > len(finalBreaks(old))
	if !hasNewCRLF && !hasLongerEnd {
		return ""
	}

	// CRLF makes the end longer without adding a line break.
	if countFinalBreaks(text) <= countFinalBreaks(old) {
		return crlfProblem
	}

	// If the extra line break is the only CRLF, removing it is enough.
	if hasNewCRLF && bytes.Contains(bytes.TrimSuffix(text, crlf), crlf) {
		return crlfProblem + ". It also " + extraBreakProblem
	}
	return extraBreakProblem
}

// finalBreaks returns the line breaks at the end of text.
func finalBreaks(text []byte) []byte {
	trimmed := bytes.TrimRight(text, "\r\n")
	return text[len(trimmed):]
}

// countFinalBreaks counts CRLF as one line break.
func countFinalBreaks(text []byte) int {
	breaks := finalBreaks(text)
	return len(breaks) - bytes.Count(breaks, []byte("\r\n"))
}

// isJSONDocument is like [json.Valid], but rejects values such as a bare number, which could just
// as well be plain text.
func isJSONDocument(text []byte) bool {
	return json.Valid(text) && bytes.ContainsAny(text, `{["`)
}

func beginsAsJSON(text []byte) bool {
	return len(text) > 0 && (text[0] == '{' || text[0] == '[')
}

// isBinary guesses from control characters whether a payload is binary. A payload that starts like
// JSON counts as text even if it has some.
func isBinary(payload []byte) bool {
	if isProtobufString(payload) {
		return true
	}
	return !beginsAsJSON(payload) && countControls(payload) > 0
}

// isProtobufString recognizes a protobuf message whose only field is a short string. Such a message
// can pass for text: the tag of field 1 is the same byte as a line break, and a length of 32 or
// more isn't a control character.
func isProtobufString(payload []byte) bool {
	const headerBytes = 2
	if len(payload) < headerBytes {
		return false
	}

	tag := payload[0]
	length := int(payload[1])
	return tag == '\n' && length == len(payload)-headerBytes
}

// countControls counts the control characters that don't occur in ordinary text.
func countControls(text []byte) int {
	count := 0
	for _, b := range text {
		if b < ' ' && b != '\t' && b != '\r' && b != '\n' {
			count++
		}
	}
	return count
}
