package postgres

import (
	"cmp"
	"errors"
	"slices"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgtype"
)

var errNoCurrentRow = errors.New("no current row; call Next first, and check that it returns true")

// bufferedRows implements [pgx.Rows] for a result that has been read into memory. An event's
// transaction has only one connection, so unread rows would block the handler's other statements
// and the COMMIT.
type bufferedRows struct {
	// conn and event are nil if the rows only carry an error.
	conn  *pgx.Conn
	event *tx

	// decoder is nil once there are no more rows to decode.
	decoder *decoder

	// current holds a row's values in wire format, where nil is NULL. It's nil if there's no
	// current row.
	current [][]byte

	fields    []pgconn.FieldDescription
	tag       pgconn.CommandTag
	remaining packedRows
	err       error
}

var _ pgx.Rows = (*bufferedRows)(nil)

// bufferRows reads rows to the end and closes them. The event's type map must be locked.
func bufferRows(event *tx, rows pgx.Rows) *bufferedRows {
	r := &bufferedRows{conn: rows.Conn(), event: event, fields: slices.Clone(rows.FieldDescriptions())}
	for rows.Next() {
		r.remaining.push(rows.RawValues())
	}
	rows.Close()

	r.tag = rows.CommandTag()
	r.err = rows.Err()
	if !r.remaining.isEmpty() && r.err == nil {
		r.decoder = newDecoder(event.types, r.fields)
	}
	return r
}

func (r *bufferedRows) Next() bool {
	if r.remaining.isEmpty() || r.err != nil {
		r.Close()
		return false
	}

	if r.current == nil {
		r.current = make([][]byte, len(r.fields))
	}
	r.remaining.pop(r.current)
	return true
}

func (r *bufferedRows) Scan(dest ...any) error {
	if r.err != nil {
		return r.err
	}

	if len(dest) == 1 {
		if scanner, ok := dest[0].(pgx.RowScanner); ok {
			return r.keep(scanner.ScanRow(r))
		}
	}

	if r.current == nil {
		return r.keep(errNoCurrentRow)
	}
	return r.keep(r.decoder.scan(r.fields, r.current, dest))
}

func (r *bufferedRows) Values() ([]any, error) {
	if r.err != nil || len(r.current) < len(r.fields) {
		return nil, cmp.Or(r.err, errNoCurrentRow)
	}

	values := make([]any, len(r.current))
	for i, field := range r.fields {
		raw := r.current[i]
		dataType, isKnownType := r.decoder.own.TypeForOID(field.DataTypeOID)

		switch {
		case raw == nil:
			values[i] = nil
		case isKnownType:
			values[i], r.err = dataType.Codec.DecodeValue(r.decoder.own, field.DataTypeOID, field.Format, raw)
		case field.Format == pgx.TextFormatCode:
			values[i] = string(raw)
		default:
			values[i] = slices.Clone(raw)
		}
		if r.err != nil {
			return nil, r.err
		}
	}
	return values, nil
}

// keep returns err, and saves it for Err unless a RowScanner has swallowed an earlier one.
func (r *bufferedRows) keep(err error) error {
	r.err = cmp.Or(r.err, err)
	return err
}

func (r *bufferedRows) Close() {
	r.current = nil
	r.remaining = packedRows{}
	if r.decoder != nil {
		r.decoder.close()
		r.decoder = nil
	}
}

func (r *bufferedRows) Err() error {
	return r.err
}

func (r *bufferedRows) CommandTag() pgconn.CommandTag {
	return r.tag
}

func (r *bufferedRows) FieldDescriptions() []pgconn.FieldDescription {
	return r.fields
}

func (r *bufferedRows) RawValues() [][]byte {
	// The caller may keep the row, while Next reuses the slice.
	return slices.Clone(r.current)
}

func (r *bufferedRows) TypeMap() *pgtype.Map {
	if r.isErrorOnly() {
		return nil
	}
	if r.decoder == nil {
		return r.columnTypes()
	}

	r.decoder.isExposed = true
	return r.decoder.own
}

// columnTypes returns a map for rows that are empty or closed, and so have no decoder.
func (r *bufferedRows) columnTypes() *pgtype.Map {
	r.event.types.mu.Lock()
	defer r.event.types.mu.Unlock()

	d := newDecoder(r.event.types, r.fields)
	d.isExposed = true
	defer d.close()
	return d.own
}

func (r *bufferedRows) Conn() *pgx.Conn {
	// The caller could use the connection to run statements that the EventTx doesn't see.
	if r.event != nil {
		r.event.AllowBypass()
	}
	return r.conn
}

func (r *bufferedRows) isErrorOnly() bool {
	return r.conn == nil
}

// firstRow implements [pgx.Row] on top of buffered rows.
type firstRow struct {
	rows pgx.Rows
}

func (r firstRow) Scan(dest ...any) error {
	defer r.rows.Close()

	if r.rows.Next() {
		_ = r.rows.Scan(dest...) // Err also has an error that a RowScanner has swallowed.
		return r.rows.Err()
	}
	if err := r.rows.Err(); err != nil {
		return err
	}
	return pgx.ErrNoRows
}
