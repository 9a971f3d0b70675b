package postgres

import (
	"encoding/binary"
	"slices"
)

// maxChunkSize is large enough that a result needs few allocations, and small enough that a value
// which the handler keeps doesn't hold on to much else.
const maxChunkSize = 64 << 10

// packedRows is a queue of rows in wire format. It takes about as much memory as their values, and
// has almost no pointers for the garbage collector to follow.
//
// Each value follows a varint that's 0 for NULL, and otherwise its length plus one. A row never
// spans two chunks.
type packedRows struct {
	full [][]byte
	last []byte
}

// push copies a row, because pgx reuses its memory for the next one.
func (p *packedRows) push(values [][]byte) {
	// The leading byte gives even a row without columns a size.
	size := 1
	for _, value := range values {
		size += binary.MaxVarintLen32 + len(value)
	}

	if size > cap(p.last)-len(p.last) {
		if len(p.last) > 0 {
			p.full = append(p.full, p.last)
		}
		p.last = make([]byte, 0, max(size, min(2*cap(p.last), maxChunkSize)))
	}

	p.last = append(p.last, 0)
	for _, value := range values {
		if value == nil {
			p.last = binary.AppendUvarint(p.last, 0)
			continue
		}
		p.last = binary.AppendUvarint(p.last, uint64(len(value))+1)
		p.last = append(p.last, value...)
	}
}

func (p *packedRows) isEmpty() bool {
	return len(p.last) == 0
}

// pop removes the first row, and stores its values in values. The queue must not be empty.
func (p *packedRows) pop(values [][]byte) {
	if len(p.full) == 0 {
		p.last = unpackRow(p.last, values)
		return
	}

	p.full[0] = unpackRow(p.full[0], values)
	if len(p.full[0]) == 0 {
		p.full[0] = nil
		p.full = p.full[1:]
	}
}

// unpackRow stores the values of chunk's first row in values, and returns the rest of chunk.
func unpackRow(chunk []byte, values [][]byte) (rest []byte) {
	rest = chunk[1:]
	for i := range values {
		header, headerSize := binary.Uvarint(rest)
		rest = rest[headerSize:]

		values[i] = nil
		if header > 0 {
			values[i] = slices.Clip(rest[:header-1])
			rest = rest[header-1:]
		}
	}
	return rest
}
