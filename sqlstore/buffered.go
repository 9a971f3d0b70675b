package sqlstore

import (
	"cmp"
	"database/sql/driver"
	"errors"
	"io"
)

// bufferedRows implements [driver.Rows] for a result that has been read into memory. An event's
// transaction has only one connection, so unread rows would block the handler's other statements
// and the COMMIT.
type bufferedRows struct {
	// resultSet is the set that the handler is currently reading.
	resultSet

	laterSets []resultSet

	// err is the error that followed the last row. It's cleared once the handler has received it.
	err error

	// read counts the rows that the handler has received.
	read int

	// onCutShort is called if the rows are closed while the handler may still want more of them.
	onCutShort func()
}

var _ proxyRows = (*bufferedRows)(nil)

// resultSet holds the buffered rows from one of a query's statements.
type resultSet struct {
	columns

	remaining [][]driver.Value

	// isComplete is false if an error cut the set short.
	isComplete bool
}

// bufferRows reads rows to the end and closes them.
func bufferRows(rows *streamedRows) *bufferedRows {
	sets, readErr := readResultSets(rows)
	closeErr := rows.Close()
	return &bufferedRows{resultSet: sets[0], laterSets: sets[1:], err: cmp.Or(readErr, closeErr)}
}

// readResultSets reads up to the end of rows or the first error. It always returns at least one
// set.
func readResultSets(rows *streamedRows) ([]resultSet, error) {
	var sets []resultSet
	for {
		set, err := readResultSet(rows)
		sets = append(sets, set)
		if set.isComplete {
			// The error only marked the end of this set, and another may follow.
			err = rows.NextResultSet()
		}

		// io.EOF normally marks the end, but a broken connection can produce it too. Err tells the
		// two apart.
		if errors.Is(err, io.EOF) {
			return sets, rows.inner.Err()
		}
		if err != nil {
			return sets, err
		}
	}
}

// readResultSet reads the current result set, and returns it with the error that ended it, which is
// normally [io.EOF].
func readResultSet(rows *streamedRows) (resultSet, error) {
	set := resultSet{columns: rows.columns}
	for {
		row := make([]driver.Value, len(set.columns))
		if err := rows.Next(row); err != nil {
			set.isComplete = rows.inner.Err() == nil
			return set, err
		}
		set.remaining = append(set.remaining, row)
	}
}

// Next implements [driver.Rows].
func (r *bufferedRows) Next(dest []driver.Value) error {
	if len(r.remaining) == 0 {
		if r.isComplete {
			return io.EOF
		}
		return errOrEOF(r.takeError())
	}

	copy(dest, r.remaining[0])
	r.remaining = r.remaining[1:]
	r.read++
	return nil
}

// HasNextResultSet implements [driver.RowsNextResultSet]. A pending error counts as a result set,
// so that NextResultSet gets to return it.
func (r *bufferedRows) HasNextResultSet() bool {
	return len(r.laterSets) > 0 || r.err != nil
}

// NextResultSet implements [driver.RowsNextResultSet].
func (r *bufferedRows) NextResultSet() error {
	if len(r.laterSets) == 0 {
		return errOrEOF(r.takeError())
	}

	r.resultSet = r.laterSets[0]
	r.laterSets = r.laterSets[1:]
	return nil
}

// Close implements [driver.Rows]. It returns the pending error if the handler stopped reading
// before it.
func (r *bufferedRows) Close() error {
	// A handler that only wants the first row often leaves the rest open until it returns.
	hasUnread := len(r.remaining) > 0 || len(r.laterSets) > 0
	if hasUnread && r.read != 1 {
		r.onCutShort()
	}
	return r.takeError()
}

func (r *bufferedRows) takeError() error {
	err := r.err
	r.err = nil
	return err
}
