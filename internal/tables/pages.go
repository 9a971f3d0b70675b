package tables

// maxPageBytes keeps a statement about a page of messages well below MariaDB's default packet size
// of 16 MiB, even in hex.
const maxPageBytes = 4 << 20

// Pages divides items into pages of up to maxItems items and 4 MiB. An item that's larger than that
// gets a page of its own.
func Pages[T any](items []T, maxItems int, sizeOf func(T) int64) [][]T {
	var (
		pages     [][]T
		start     int
		pageBytes int64
	)
	for i, item := range items {
		size := sizeOf(item)
		isFull := i-start == maxItems || pageBytes+size > maxPageBytes
		if isFull && i > start {
			pages = append(pages, items[start:i])
			start, pageBytes = i, 0
		}
		pageBytes += size
	}

	if start < len(items) {
		pages = append(pages, items[start:])
	}
	return pages
}
