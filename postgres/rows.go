package postgres

import (
	"context"
	"errors"
	"slices"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgtype"

	"github.com/watermill-idempotency/idempotency/internal/database/handlertx"
)

// readRows are rows that have been read. A transaction has one connection. Unread rows would block it for other statements
// and for COMMIT.
type readRows struct {
	conn   *pgx.Conn
	event  *handlertx.Event
	fields []pgconn.FieldDescription
	tag    pgconn.CommandTag
	next   [][][]byte
	row    [][]byte
	err    error
}

var _ pgx.Rows = (*readRows)(nil)

// readAll reads and closes rows.
func readAll(event *handlertx.Event, rows pgx.Rows) *readRows {
	r := &readRows{conn: rows.Conn(), event: event, fields: slices.Clone(rows.FieldDescriptions())}
	for rows.Next() {
		row := slices.Clone(rows.RawValues())
		for i, value := range row {
			// The connection reuses the memory.
			row[i] = slices.Clone(value)
		}
		r.next = append(r.next, row)
	}
	rows.Close()
	// This call fills the type map now, because Scan reads it while other goroutines use the connection.
	r.TypeMap().TypeForValue(nil)
	r.tag, r.err = rows.CommandTag(), rows.Err()
	return r
}

func (r *readRows) Next() bool {
	if len(r.next) == 0 || r.err != nil {
		return false
	}
	r.row, r.next = r.next[0], r.next[1:]
	return true
}

func (r *readRows) Scan(dest ...any) error {
	if len(dest) == 1 {
		if scanner, ok := dest[0].(pgx.RowScanner); ok {
			r.err = scanner.ScanRow(r)
			return r.err
		}
	}
	r.err = pgx.ScanRow(r.TypeMap(), r.fields, r.row, dest...)
	return r.err
}

func (r *readRows) Values() ([]any, error) {
	values := make([]any, len(r.row))
	for i, field := range r.fields {
		raw := r.row[i]
		known, isKnown := r.TypeMap().TypeForOID(field.DataTypeOID)
		switch {
		case raw == nil:
		case isKnown:
			values[i], r.err = known.Codec.DecodeValue(r.TypeMap(), field.DataTypeOID, field.Format, raw)
		case field.Format == pgx.TextFormatCode:
			values[i] = string(raw)
		default:
			values[i] = raw
		}
		if r.err != nil {
			return nil, r.err
		}
	}
	return values, nil
}

func (r *readRows) Close()                                       { r.next = nil }
func (r *readRows) Err() error                                   { return r.err }
func (r *readRows) CommandTag() pgconn.CommandTag                { return r.tag }
func (r *readRows) FieldDescriptions() []pgconn.FieldDescription { return r.fields }
func (r *readRows) RawValues() [][]byte                          { return r.row }
func (r *readRows) TypeMap() *pgtype.Map                         { return r.conn.TypeMap() }

func (r *readRows) Conn() *pgx.Conn {
	if r.event != nil {
		r.event.EndSpares()
	}
	return r.conn
}

// readRow is the first of the rows.
type readRow struct{ rows pgx.Rows }

// Scan implements [pgx.Row].
func (r readRow) Scan(dest ...any) error {
	if r.rows.Next() {
		return r.rows.Scan(dest...)
	}
	if err := r.rows.Err(); err != nil {
		return err
	}
	return pgx.ErrNoRows
}

// readResults are the results of a batch that have been read.
type readResults struct {
	// The embedded results only provide the method Tx.
	pgx.BatchResults

	// functions are the callbacks of the queued queries.
	functions []func(pgx.BatchResults) error
	results   []*readRows
	// n is how many results the handler has taken.
	n   int
	err error
}

// readBatch sends a batch and reads its results. An error is the last result. Functions of the batch run later, because they may
// execute statements.
func readBatch(ctx context.Context, event *handlertx.Event, tx pgx.Tx, batch *pgx.Batch) (r *readResults, err error) {
	r = &readResults{}
	for _, query := range batch.QueuedQueries {
		r.functions = append(r.functions, query.Fn)
		query.Fn = nil
	}
	// An error after the last result needs an entry of its own.
	r.functions = append(r.functions, nil)
	from := tx.SendBatch(ctx, batch)
	r.BatchResults = from
	for range batch.QueuedQueries {
		rows, err := from.Query()
		if err != nil {
			break
		}
		result := readAll(event, rows)
		if result.err != nil {
			break
		}
		r.results = append(r.results, result)
	}
	if err = from.Close(); err != nil {
		r.results = append(r.results, &readRows{err: err})
	}
	return r, err
}

var errNoResult = errors.New("the batch has no more results")

func (r *readResults) Query() (pgx.Rows, error) {
	if r.failure() == nil && r.n == len(r.results) {
		return &readRows{err: errNoResult}, errNoResult
	}
	if r.err != nil {
		return &readRows{err: r.err}, r.err
	}
	r.n++
	return r.results[r.n-1], r.failure()
}

func (r *readResults) QueryRow() pgx.Row {
	// Scan returns the error.
	rows, _ := r.Query()
	return readRow{rows}
}

func (r *readResults) Exec() (pgconn.CommandTag, error) {
	rows, err := r.Query()
	return rows.CommandTag(), err
}

// Close passes the results that are left to the functions of their queries.
func (r *readResults) Close() error {
	for r.failure() == nil && r.n < len(r.results) {
		if fn := r.functions[r.n]; fn != nil {
			r.err = fn(r)
		} else {
			r.n++
		}
	}
	r.n = len(r.results)
	return r.err
}

// failure returns the first error, which may be one of Scan.
func (r *readResults) failure() error {
	if r.err == nil && r.n > 0 {
		r.err = r.results[r.n-1].err
	}
	return r.err
}
