package drivers

import (
	"cmp"
	"context"
	"database/sql"
	"io"
	"reflect"
)

// Statement is a text with its arguments. Unless To is nil, it gets the columns of the first row.
type Statement struct {
	Text     string
	Args, To []any
}

// CanPipeline reports whether conn is a usable connection of pgx v5. A driver that wraps pgx must see each statement, so it does not
// count. On a closed or busy connection, database/sql gives the better error.
func CanPipeline(conn *sql.Conn) (can bool) {
	type status interface {
		IsClosed() bool
		IsBusy() bool
	}
	_ = conn.Raw(func(driverConn any) error {
		if t := reflect.TypeOf(driverConn); t.Kind() == reflect.Pointer && t.Elem().PkgPath() == "github.com/jackc/pgx/v5/stdlib" {
			s, ok := get(driverConn, methodConn, methodPgConn).(status)
			can = ok && !s.IsClosed() && !s.IsBusy()
		}
		return nil
	})
	return can
}

// Pipeline sends statements in one round trip, as a pgx.Batch. It needs [CanPipeline], and returns how many are known to have succeeded.
// The server skips those after an error. A missing row is [sql.ErrNoRows], after which the later statements still run.
//
// Pipeline uses only exported names of pgx. An import would add that driver to programs that have another.
func Pipeline(ctx context.Context, conn *sql.Conn, statements []Statement) (succeeded int, err error) {
	err = conn.Raw(func(driverConn any) (err error) {
		results := sendBatch(ctx, reflect.ValueOf(get(driverConn, methodConn)), statements)
		for ; succeeded < len(statements); succeeded++ {
			if err = readResult(results, statements[succeeded].To); err != nil {
				break
			}
		}
		if closing := results.Interface().(io.Closer).Close(); closing != nil { //nolint:forcetypeassert // It is a pgx.BatchResults.
			return closing
		}
		return err
	})
	return succeeded, err
}

// sendBatch takes a *pgx.Conn and returns a pgx.BatchResults.
func sendBatch(ctx context.Context, conn reflect.Value, statements []Statement) reflect.Value {
	send := methodSendBatch.of(conn)
	batch := reflect.New(send.Type().In(2).Elem())
	for _, s := range statements {
		methodQueue.of(batch).CallSlice([]reflect.Value{batch, reflect.ValueOf(s.Text), reflect.ValueOf(s.Args)})
	}
	return send.Call([]reflect.Value{conn, reflect.ValueOf(&ctx).Elem(), batch})[0].Elem()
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
