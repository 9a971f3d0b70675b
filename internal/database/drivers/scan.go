package drivers

import (
	"database/sql"
	"database/sql/driver"
	"errors"
	"reflect"
	"strconv"
	"strings"
	"time"
)

// pgxTypesPackage is the import path of the package that declares pgx's arrays and ranges.
const pgxTypesPackage = "github.com/jackc/pgx/v5/pgtype"

// ErrNoPgxType is returned by [ScanWithPgx] if it can't reach a pgx connection, or can't find the
// column's type there.
var ErrNoPgxType = errors.New("the column's pgx type is unknown")

// pgxTypeMap is the subset of *pgtype.Map whose signatures don't mention pgx's types.
type pgxTypeMap interface {
	Encode(oid uint32, format int16, value any, buf []byte) ([]byte, error)
	Scan(oid uint32, format int16, src []byte, dest any) error
}

// MayNeedDriver reports whether a driver might be able to scan into dest even though database/sql
// can't. That's true of slices, arrays, maps, structs and pgx's own types. It's false for the
// destinations that [sql.Rows.Scan] documents, which pgx leaves to database/sql. In particular, a
// user's [sql.Scanner] must not be called again after it has failed.
func MayNeedDriver(dest any) bool {
	pointer := reflect.ValueOf(dest)
	if pointer.Kind() != reflect.Pointer || pointer.IsNil() {
		return false
	}

	// A nullable column is often scanned into a pointer to a pointer.
	target := pointer.Type().Elem()
	if target.Kind() == reflect.Pointer {
		target = target.Elem()
	}

	if target.PkgPath() == pgxTypesPackage {
		return true
	}
	if reflect.PointerTo(target).Implements(reflect.TypeFor[sql.Scanner]()) {
		return false
	}

	switch target.Kind() {
	case reflect.Array, reflect.Map:
		return true
	case reflect.Slice:
		return target.Elem().Kind() != reflect.Uint8
	case reflect.Struct:
		return !target.ConvertibleTo(reflect.TypeFor[time.Time]())
	default:
		return false
	}
}

// ScanWithPgx copies a value that was read from conn earlier into dest, as pgx would have done if
// the row were still there. It uses conn's own type map, which has the types that the user has
// registered. typeName is the column's [sql.ColumnType.DatabaseTypeName].
func ScanWithPgx(conn *sql.Conn, typeName string, value driver.Value, dest any) error {
	const textFormat = 0

	var (
		types pgxTypeMap
		oid   uint32
		text  []byte
		err   = ErrNoPgxType
	)

	// These steps write to the type map's caches, so they need the connection's lock.
	withDriverConn(conn, func(driverConn any) error {
		var isPgx, isKnown bool
		if types, isPgx = callChain(driverConn, methodConn, methodTypeMap).(pgxTypeMap); !isPgx {
			return nil
		}
		if oid, isKnown = oidOf(types, typeName); !isKnown {
			return nil
		}

		// pgx builds part of the map on first use. Trigger that now, so that Scan only reads it.
		receiver := reflect.ValueOf(types)
		methodTypeForValue.lookup(receiver).Call([]reflect.Value{receiver, reflect.ValueOf("")})

		// With a nil buffer, an empty string would come out as NULL.
		text, err = types.Encode(oid, textFormat, value, []byte{})
		return nil
	})
	if err != nil {
		return err
	}

	// Scan may call the user's code, such as UnmarshalJSON. If that panicked while we held the lock,
	// database/sql would close the connection, and the panic would look like a database outage.
	return types.Scan(oid, textFormat, text, dest)
}

// oidOf reverses pgx's DatabaseTypeName, which is the name of a registered type in uppercase, or
// the OID of any other type.
func oidOf(types pgxTypeMap, typeName string) (oid uint32, isKnown bool) {
	if number, err := strconv.ParseUint(typeName, 10, 32); err == nil {
		return uint32(number), true
	}

	receiver := reflect.ValueOf(types)
	name := reflect.ValueOf(strings.ToLower(typeName))
	found := methodTypeForName.lookup(receiver).Call([]reflect.Value{receiver, name})[0]
	if found.IsNil() {
		return 0, false
	}
	return reflect.TypeAssert[uint32](found.Elem().FieldByName("OID"))
}
