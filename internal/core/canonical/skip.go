package canonical

import "bytes"

// skipValue returns the position of the comma or bracket that follows the value at pos, or the end
// of text. It doesn't validate the value. It jumps over the large containers, if they're given, so
// that they aren't read again for each object that encloses them.
func skipValue(text []byte, pos int, large map[int]container) int {
	for depth := 0; pos < len(text); pos++ {
		switch text[pos] {
		case '"':
			pos = closingQuote(text, pos)
		case '{', '[':
			if c, ok := large[pos]; ok {
				pos = c.closingBracket
			} else {
				depth++
			}
		case '}', ']':
			if depth == 0 {
				return pos
			}
			depth--
		case ',':
			if depth == 0 {
				return pos
			}
		}
	}
	return len(text)
}

// closingQuote returns the position of the quote that ends the string at pos, or the end of text.
func closingQuote(text []byte, pos int) int {
	for {
		distance := bytes.IndexByte(text[pos+1:], '"')
		if distance < 0 {
			return len(text)
		}
		pos += 1 + distance

		backslashes := 0
		for text[pos-1-backslashes] == '\\' {
			backslashes++
		}
		if backslashes%2 == 0 {
			return pos
		}
	}
}
