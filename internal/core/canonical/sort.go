package canonical

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"math"
	"slices"
)

// maxInsertionSort is the largest number of members that are sorted by [rewriter.insertionSort].
const maxInsertionSort = 16

// sortMembers sorts members by name. Members with the same name keep their order, because decoders
// disagree on which one wins.
func (r *rewriter) sortMembers(members []member) {
	r.setPrefixes(members)

	if len(members) > maxInsertionSort {
		slices.SortFunc(members, r.compare)
		return
	}
	r.insertionSort(members)
}

// setPrefixes sets each member's prefix by loading a whole word and clearing the bytes that lie
// past the end of the name.
func (r *rewriter) setPrefixes(members []member) {
	// name[:wordSize] deliberately reslices a short name beyond its length. For the last name, that
	// can reach past the end of the output, so reserve the capacity.
	r.out = slices.Grow(r.out, wordSize)

	for i := range members {
		name := r.name(members[i])
		word := binary.BigEndian.Uint64(name[:wordSize])

		// If the name fills the word, every bit is shifted out and nothing is cleared.
		pastName := uint64(math.MaxUint64) >> (bitsPerByte * uint(len(name)))
		members[i].prefix = word &^ pastName
	}
}

// insertionSort is the fast path for small objects. Unlike [slices.SortFunc], which calls a
// function for every comparison, it does so only when two prefixes are equal.
func (r *rewriter) insertionSort(members []member) {
	for i := 1; i < len(members); i++ {
		current := members[i]

		j := i
		for ; j > 0; j-- {
			previous := &members[j-1]
			if previous.prefix < current.prefix {
				break
			}
			if previous.prefix == current.prefix && r.compare(*previous, current) <= 0 {
				break
			}
			members[j] = *previous
		}
		members[j] = current
	}
}

// compare orders members by name, and then by their original position.
func (r *rewriter) compare(a, b member) int {
	if a.prefix != b.prefix {
		return cmp.Compare(a.prefix, b.prefix)
	}
	if order := bytes.Compare(r.name(a), r.name(b)); order != 0 {
		return order
	}
	return cmp.Compare(a.start, b.start)
}
