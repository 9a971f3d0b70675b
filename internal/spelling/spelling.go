// Package spelling recognizes mistyped IDs, commands and flags.
package spelling

import (
	"strings"
	"unicode"
)

// IsSimilar reports whether two IDs differ only in case, separators, whitespace, a prefix, a suffix
// or one typo.
func IsSimilar(a, b string) bool {
	// A prefix doesn't have to end with a separator.
	if a != "" && strings.HasSuffix(b, a) {
		return true
	}

	a = normalizeID(a)
	b = normalizeID(b)

	return hasExtraWords(a, b) || hasExtraWords(b, a) || isWithinOneTypo([]rune(a), []rune(b))
}

// IsTypo reports whether two IDs differ only in case, separators, whitespace or one typo.
func IsTypo(a, b string) bool {
	return isWithinOneTypo([]rune(normalizeID(a)), []rune(normalizeID(b)))
}

// normalizeID returns the words of an ID in lower case, with one space between them.
func normalizeID(id string) string {
	words := strings.FieldsFunc(strings.ToLower(id), func(r rune) bool {
		return strings.ContainsRune(".:/-_", r) || unicode.In(r, unicode.White_Space, unicode.Cc, unicode.Cf)
	})
	return strings.Join(words, " ")
}

// hasExtraWords reports whether id consists of base with more words either before or after it.
func hasExtraWords(id, base string) bool {
	return strings.HasSuffix(id, " "+base) || strings.HasPrefix(id, base+" ")
}

// isWithinOneTypo allows one missing, extra or wrong character, or two swapped ones.
func isWithinOneTypo(a, b []rune) bool {
	// Strip the common prefix and suffix, leaving only the part that differs.
	for len(a) > 0 && len(b) > 0 && a[0] == b[0] {
		a = a[1:]
		b = b[1:]
	}
	for len(a) > 0 && len(b) > 0 && a[len(a)-1] == b[len(b)-1] {
		a = a[:len(a)-1]
		b = b[:len(b)-1]
	}

	if len(a) == 2 && len(b) == 2 {
		return a[0] == b[1] && a[1] == b[0]
	}
	return len(a) <= 1 && len(b) <= 1
}
