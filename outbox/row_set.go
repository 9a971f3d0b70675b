package outbox

import (
	"slices"

	"github.com/watermill-idempotency/idempotency/outbox/internal/dialect"
)

// A group covers this many consecutive offsets.
const (
	groupBits = 6
	groupSize = 1 << groupBits
)

// rowSet is a set of row IDs, which takes about four bytes for each if their offsets are close
// together. The zero value is an empty set.
type rowSet struct {
	groups map[int64][]rowTag
	count  int
}

// rowTag identifies a row within its group, by the last bits of its stamp and of its offset. Rows
// with different offsets are never confused, and two with the same offset have one chance in 67
// million of that.
type rowTag uint32

func (s *rowSet) has(id dialect.RowID) bool {
	group, tag := groupAndTag(id)
	return slices.Contains(s.groups[group], tag)
}

func (s *rowSet) add(id dialect.RowID) {
	group, tag := groupAndTag(id)
	tags := s.groups[group]
	if slices.Contains(tags, tag) {
		return
	}
	if s.groups == nil {
		s.groups = map[int64][]rowTag{}
	}

	s.groups[group] = append(tags, tag)
	s.count++
}

func (s *rowSet) remove(id dialect.RowID) {
	group, tag := groupAndTag(id)
	tags := s.groups[group]
	i := slices.Index(tags, tag)
	if i < 0 {
		return
	}

	s.count--
	if len(tags) == 1 {
		delete(s.groups, group)
		return
	}
	s.groups[group] = slices.Delete(tags, i, i+1)
}

func groupAndTag(id dialect.RowID) (group int64, tag rowTag) {
	position := id.Offset & (groupSize - 1)
	return id.Offset >> groupBits, rowTag(id.Stamp<<groupBits | position) //nolint:gosec // Only the last bits are wanted.
}
