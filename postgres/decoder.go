package postgres

import (
	"database/sql/driver"
	"reflect"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgtype"
)

// Scanning writes to the caches of a type map and its codecs, which have no locks. On a pool, rows
// have a connection and its map to themselves. Buffered rows don't, since the connection goes on to
// other goroutines' statements, and then back to the pool.
//
// Locking each scan would deadlock a sql.Scanner that runs a query, so each result gets a map of its
// own instead. Only a codec that we don't know how to copy is shared, under a lock.

// connTypes guards a connection's type map.
type connTypes struct {
	*pgtype.Map

	// mu is held while a statement may encode its arguments, and while a [lockedCodec] decodes. Take
	// it after the session's mutex.
	mu sync.Mutex

	// borrowers counts the open results that still need the map. The pool's next user wouldn't take
	// mu, so the connection can't be reused while there are any.
	borrowers atomic.Int32

	// spare is a closed decoder. Reusing it saves a small query about a microsecond.
	spare atomic.Pointer[decoder]
}

// typesOf returns the connTypes of a connection that the caller has acquired.
func typesOf(conn *pgx.Conn) *connTypes {
	const key = "github.com/watermill-idempotency/idempotency/postgres.types"

	data := conn.PgConn().CustomData()
	types, ok := data[key].(*connTypes)
	if !ok {
		types = &connTypes{Map: conn.TypeMap()}
		data[key] = types
	}
	return types
}

// locked calls use while no other goroutine is using the map.
func (c *connTypes) locked(use func() error) error {
	c.mu.Lock()
	defer c.mu.Unlock()

	return use()
}

// decoder decodes one result just as its connection would. Like rows, it's not safe for concurrent
// use.
type decoder struct {
	own  *pgtype.Map
	conn *connTypes

	// adopted lists the types that are up to date in own, which may have others from earlier results.
	adopted []uint32

	// plans has an entry for each column, so that only the first row's scan has to be planned.
	plans []columnPlan

	isBorrowing    bool
	hasUnknownType bool

	// isExposed is set if the handler has asked for own, and may keep it.
	isExposed bool
}

// columnPlan scans a column into destinations of one type.
type columnPlan struct {
	pgtype.ScanPlan

	destType reflect.Type
}

// newDecoder must be called with conn.mu held. Close the decoder when the result has been read.
func newDecoder(conn *connTypes, fields []pgconn.FieldDescription) *decoder {
	d := conn.spare.Swap(nil)
	if d == nil {
		d = &decoder{own: pgtype.NewMap(), conn: conn}
	}
	d.own.TryWrapScanPlanFuncs = conn.TryWrapScanPlanFuncs
	d.own.TryWrapEncodePlanFuncs = conn.TryWrapEncodePlanFuncs

	for _, field := range fields {
		d.adopt(field.DataTypeOID)
		d.plans = append(d.plans, columnPlan{})
	}

	// The first call builds an index, so that adoptDefaults only has to read it.
	conn.TypeForValue(nil)
	return d
}

// scan decodes a row into dests, as the rows of a pool do.
func (d *decoder) scan(fields []pgconn.FieldDescription, row [][]byte, dests []any) error {
	if len(dests) != len(fields) {
		// This only returns pgx's own error.
		return pgx.ScanRow(d.own, fields, row, dests...)
	}

	plans := d.plans
	for i, dest := range dests {
		if dest == nil {
			continue
		}

		if destType := reflect.TypeOf(dest); destType != plans[i].destType {
			d.adoptDefaults(destType)
			plans[i] = columnPlan{ScanPlan: d.own.PlanScan(fields[i].DataTypeOID, fields[i].Format, dest), destType: destType}
		}
		if err := plans[i].Scan(row[i], dest); err != nil {
			return pgx.ScanArgError{ColumnIndex: i, FieldName: fields[i].Name, Err: err}
		}
	}
	return nil
}

// adopt makes the decoder handle a type, and the types it contains, as the connection does.
func (d *decoder) adopt(oid uint32) {
	if slices.Contains(d.adopted, oid) {
		return
	}
	d.adopted = append(d.adopted, oid)

	original, isKnown := d.conn.TypeForOID(oid)
	if !isKnown {
		d.hasUnknownType = true
		d.borrow()
		return
	}

	detached := d.detach(original)
	if current, _ := d.own.TypeForOID(oid); current != detached {
		d.own.RegisterType(detached)
	}
}

// detach returns a type that decodes like t, but is safe to use while the connection uses t. That's
// t itself if its codec has no state.
func (d *decoder) detach(t *pgtype.Type) *pgtype.Type {
	with := func(codec pgtype.Codec) *pgtype.Type {
		return &pgtype.Type{Name: t.Name, OID: t.OID, Codec: codec}
	}

	switch codec := t.Codec.(type) {
	case *pgtype.EnumCodec:
		return with(&pgtype.EnumCodec{})

	case *pgtype.ArrayCodec:
		// An array both looks its element up in the map, and calls the element's codec directly.
		d.adopt(codec.ElementType.OID)
		if element := d.detach(codec.ElementType); element != codec.ElementType {
			array := *codec
			array.ElementType = element
			return with(&array)
		}

	case *pgtype.RangeCodec:
		d.adopt(codec.ElementType.OID)

	case *pgtype.MultirangeCodec:
		d.adopt(codec.ElementType.OID)
		return with(&pgtype.MultirangeCodec{ElementType: d.detach(codec.ElementType)})

	case *pgtype.CompositeCodec:
		for _, field := range codec.Fields {
			d.adopt(field.Type.OID)
		}

	case pgtype.RecordCodec:
		d.borrow()
		return with(recordCodec{decoder: d})

	case *pgtype.JSONCodec, *pgtype.JSONBCodec, *pgtype.XMLCodec, *pgtype.TimestampCodec, *pgtype.TimestamptzCodec:
		// These hold only settings.

	default:
		if !isStateless(codec) {
			d.borrow()
			return with(lockedCodec{Codec: codec, conn: d.conn})
		}
	}
	return t
}

// isStateless reports whether a codec or a plan is one of pgx's own, and has no fields.
func isStateless(value any) bool {
	t := reflect.Indirect(reflect.ValueOf(value)).Type()
	return t.Size() == 0 && t.PkgPath() == reflect.TypeFor[pgtype.Map]().PkgPath()
}

// adoptDefaults copies the connection's RegisterDefaultPgType settings for the destination of a
// scan. pgx falls back on those if it doesn't know a column's type.
func (d *decoder) adoptDefaults(destType reflect.Type) {
	if !d.hasUnknownType {
		return
	}

	for t := destType; t.Kind() == reflect.Pointer && t.Name() == ""; t = t.Elem() {
		value := reflect.Zero(t).Interface()
		want, hasDefault := d.conn.TypeForValue(value)
		if !hasDefault {
			continue
		}

		d.adopt(want.OID)
		if got, ok := d.own.TypeForValue(value); !ok || got.OID != want.OID {
			d.own.RegisterDefaultPgType(value, want.Name)
		}
	}
}

// borrow records that the decoder needs the connection's map until it's closed.
func (d *decoder) borrow() {
	if !d.isBorrowing {
		d.isBorrowing = true
		d.conn.borrowers.Add(1)
	}
}

// close must be the last use of d.
func (d *decoder) close() {
	if d.isBorrowing {
		d.conn.borrowers.Add(-1)
	}
	if !d.isExposed {
		*d = decoder{own: d.own, conn: d.conn, adopted: d.adopted[:0], plans: d.plans[:0]}
		d.conn.spare.Store(d)
	}
}

// recordCodec decodes anonymous records, whose fields' types appear only in their values.
type recordCodec struct {
	pgtype.RecordCodec

	decoder *decoder
}

func (c recordCodec) PlanScan(m *pgtype.Map, oid uint32, format int16, target any) pgtype.ScanPlan {
	plan := c.RecordCodec.PlanScan(m, oid, format, target)
	if plan == nil {
		return nil
	}
	return scanPlanFunc(func(src []byte, target any) error {
		c.adoptFields(src)
		return plan.Scan(src, target)
	})
}

func (c recordCodec) DecodeValue(m *pgtype.Map, oid uint32, format int16, src []byte) (any, error) {
	if format == pgtype.BinaryFormatCode {
		c.adoptFields(src)
	}
	return c.RecordCodec.DecodeValue(m, oid, format, src)
}

func (c recordCodec) adoptFields(src []byte) {
	for fields := pgtype.NewCompositeBinaryScanner(c.decoder.own, src); fields.Next(); {
		c.decoder.adopt(fields.OID())
	}
}

// lockedCodec decodes with a codec of the user's, which may keep state or look up other types. It
// therefore gets the connection's map, and the lock. pgx calls a sql.Scanner only after
// DecodeDatabaseSQLValue has returned, so the Scanner is free to run a query.
type lockedCodec struct {
	pgtype.Codec

	conn *connTypes
}

func (c lockedCodec) PlanScan(_ *pgtype.Map, oid uint32, format int16, target any) pgtype.ScanPlan {
	c.conn.mu.Lock()
	defer c.conn.mu.Unlock()

	plan := c.Codec.PlanScan(c.conn.Map, oid, format, target)
	if plan == nil || isStateless(plan) {
		return plan
	}
	return scanPlanFunc(func(src []byte, target any) error {
		return c.conn.locked(func() error { return plan.Scan(src, target) })
	})
}

func (c lockedCodec) DecodeValue(_ *pgtype.Map, oid uint32, format int16, src []byte) (any, error) {
	c.conn.mu.Lock()
	defer c.conn.mu.Unlock()

	return c.Codec.DecodeValue(c.conn.Map, oid, format, src)
}

func (c lockedCodec) DecodeDatabaseSQLValue(_ *pgtype.Map, oid uint32, format int16, src []byte) (driver.Value, error) {
	c.conn.mu.Lock()
	defer c.conn.mu.Unlock()

	return c.Codec.DecodeDatabaseSQLValue(c.conn.Map, oid, format, src)
}

type scanPlanFunc func(src []byte, target any) error

func (f scanPlanFunc) Scan(src []byte, target any) error {
	return f(src, target)
}
