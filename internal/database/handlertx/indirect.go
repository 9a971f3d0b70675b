package handlertx

import (
	"iter"
	"strings"
	"unicode"
)

// IndirectReads recognizes statements that may read from MySQL's snapshot through a view, trigger
// or function, which their SQL alone doesn't reveal.
type IndirectReads struct {
	// RoutinesRead is set if the database has triggers or functions that read, so that any
	// statement may read from MySQL's snapshot.
	RoutinesRead bool

	// readers is the set of words that make a statement count as a read. See
	// [IndirectReads.AddReader].
	readers map[string]bool
}

// AddReader registers the name of a view, or of a database whose views, triggers or functions read.
// A statement that mentions the name may read from the snapshot even if it has a locking clause.
// Call AddReader only before the first event.
func (r *IndirectReads) AddReader(name string) {
	// Statements are matched word by word. For a name such as order-summary, use the longest word,
	// which is the least likely to match by accident.
	var longest string
	for word := range identifierWords(name) {
		if len(word) > len(longest) {
			longest = word
		}
	}

	if r.readers == nil {
		r.readers = make(map[string]bool)
	}
	r.readers[longest] = true
}

// mayReadIndirectly reports whether the SQL in text may read from the snapshot through a view,
// trigger or function.
func (r *IndirectReads) mayReadIndirectly(text string) bool {
	if r.RoutinesRead {
		return true
	}
	if len(r.readers) == 0 {
		return false
	}

	for word := range identifierWords(text) {
		if r.readers[word] {
			return true
		}
	}
	return false
}

// identifierWords splits text into lowercase words. It includes words inside quotes, since
// identifiers may be quoted.
func identifierWords(text string) iter.Seq[string] {
	return strings.FieldsFuncSeq(strings.ToLower(text), func(r rune) bool {
		return r != '_' && !unicode.IsLetter(r) && !unicode.IsDigit(r)
	})
}
