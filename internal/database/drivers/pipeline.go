package drivers

import (
	"cmp"
	"context"
	"database/sql"
	"io"
	"net"
	"reflect"
)

// Statement is a text with its arguments. Unless To is nil, it gets the columns of the first row.
type Statement struct {
	Text     string
	Args, To []any
}

// Pgx is a connection of pgx v5 below database/sql. It is reached by its exported names only, because an import would add that
// driver to programs that have another.
type Pgx struct {
	upper *sql.Conn
	// conn is a *pgx.Conn.
	conn reflect.Value
	wire pgConn
}

// pgConn is a part of *pgconn.PgConn.
type pgConn interface {
	Conn() net.Conn
	IsBusy() bool
	IsClosed() bool
}

// PgxOf returns nil if conn has another driver. A driver that wraps pgx must see each statement, so it counts as another.
func PgxOf(conn *sql.Conn) (p *Pgx) {
	_ = conn.Raw(func(driverConn any) error {
		if t := reflect.TypeOf(driverConn); t.Kind() != reflect.Pointer || t.Elem().PkgPath() != "github.com/jackc/pgx/v5/stdlib" {
			return nil
		}
		lower := get(driverConn, methodConn)
		if wire, ok := get(lower, methodPgConn).(pgConn); ok {
			p = &Pgx{upper: conn, conn: reflect.ValueOf(lower), wire: wire}
		}
		return nil
	})
	return p
}

// Socket returns the network connection.
func (p *Pgx) Socket() net.Conn { return p.wire.Conn() }

// IsReady reports whether p is not nil and can send. On a closed or busy connection, only database/sql shows that nothing was sent.
func (p *Pgx) IsReady() (is bool) {
	if p != nil {
		_ = p.upper.Raw(func(any) error {
			is = !p.wire.IsClosed() && !p.wire.IsBusy()
			return nil
		})
	}
	return is
}

// Send sends statements in one round trip, as a pgx.Batch, and returns how many are known to have succeeded. The server skips those
// after an error. A missing row is [sql.ErrNoRows], after which the later statements still run.
func (p *Pgx) Send(ctx context.Context, statements []Statement) (succeeded int, err error) {
	err = p.upper.Raw(func(any) (err error) {
		results := p.sendBatch(ctx, statements)
		for ; succeeded < len(statements); succeeded++ {
			if err = readResult(results, statements[succeeded].To); err != nil {
				break
			}
		}
		return cmp.Or(results.Interface().(io.Closer).Close(), err) //nolint:forcetypeassert // It is a pgx.BatchResults.
	})
	return succeeded, err
}

// sendBatch returns a pgx.BatchResults.
func (p *Pgx) sendBatch(ctx context.Context, statements []Statement) reflect.Value {
	send := methodSendBatch.of(p.conn)
	batch := reflect.New(send.Type().In(2).Elem())
	queue := methodQueue.of(batch)
	for _, s := range statements {
		queue.CallSlice([]reflect.Value{batch, reflect.ValueOf(s.Text), reflect.ValueOf(s.Args)})
	}
	return send.Call([]reflect.Value{p.conn, reflect.ValueOf(&ctx).Elem(), batch})[0].Elem()
}

// pgxRows is the part of pgx.Rows that reads a result.
type pgxRows interface {
	Next() bool
	Scan(to ...any) error
	Close()
	Err() error
}

// readResult reads the next result of a pgx.BatchResults.
func readResult(results reflect.Value, to []any) (err error) {
	// If Query fails, its rows have the same error.
	rows := methodQuery.of(results).Call([]reflect.Value{results})[0].Interface().(pgxRows) //nolint:forcetypeassert // It is a pgx.Rows.
	if to != nil {
		if err = sql.ErrNoRows; rows.Next() {
			err = rows.Scan(to...)
		}
	}
	rows.Close()
	return cmp.Or(rows.Err(), err)
}
