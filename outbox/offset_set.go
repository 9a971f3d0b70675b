package outbox

const bitsPerWord = 64

// offsetSet is a set of offsets stored as a sparse bitmap, which takes about one bit per offset if
// they're close together. The zero value is an empty set. Offsets must not be negative, which holds
// for the [index] because its scans start above zero.
type offsetSet struct {
	words map[int64]uint64
	count int
}

func (s *offsetSet) has(offset int64) bool {
	word, mask := bitPosition(offset)
	return s.words[word]&mask != 0
}

func (s *offsetSet) add(offset int64) {
	if s.has(offset) {
		return
	}
	if s.words == nil {
		s.words = map[int64]uint64{}
	}

	word, mask := bitPosition(offset)
	s.words[word] |= mask
	s.count++
}

func (s *offsetSet) remove(offset int64) {
	if !s.has(offset) {
		return
	}

	word, mask := bitPosition(offset)
	s.words[word] &^= mask
	s.count--

	if s.words[word] == 0 {
		delete(s.words, word)
	}
}

// bitPosition returns the key of the word that holds an offset's bit, and the mask that selects the
// bit.
func bitPosition(offset int64) (word int64, mask uint64) {
	return offset / bitsPerWord, 1 << (offset % bitsPerWord)
}
