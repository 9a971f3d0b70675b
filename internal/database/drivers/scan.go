package drivers

import (
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"
	"reflect"
	"strconv"
	"strings"
	"time"
)

// ErrPgxUnavailable means that [ScanWithPgx] couldn't ask pgx to scan a value, and hasn't touched
// the destination.
var ErrPgxUnavailable = errors.New("pgx can't be asked to scan this value")

// pgxTypeMap is the subset of *pgtype.Map whose signatures don't mention pgx's types.
type pgxTypeMap interface {
	Encode(oid uint32, format int16, value any, buf []byte) ([]byte, error)
	Scan(oid uint32, format int16, src []byte, dest any) error
}

// PgxScansItself reports whether pgx scans into dest without database/sql. It does for slices,
// arrays, maps and structs, except those that [sql.Rows.Scan] supports.
func PgxScansItself(dest any) bool {
	value := reflect.ValueOf(dest)
	isNil := dest == nil || value.Kind() == reflect.Pointer && value.IsNil()
	if isNil {
		return false
	}

	// Stop at a named pointer type, which could point to itself.
	target := value.Type()
	for target.Kind() == reflect.Pointer && target.Name() == "" {
		target = target.Elem()
	}

	switch target.Kind() { //nolint:exhaustive // database/sql supports the scalar kinds.
	case reflect.Map:
		return !isScanner(target)
	case reflect.Array:
		isStandardUUID := target.PkgPath() == "uuid"
		return !isStandardUUID && !isScanner(target)
	case reflect.Struct:
		return !target.ConvertibleTo(reflect.TypeFor[time.Time]()) && !isScanner(target)
	case reflect.Slice:
		isPlainBytes := target.Elem().Kind() == reflect.Uint8 && !hasPgxMethods(target)
		return !isPlainBytes && !isScanner(target)
	default:
		return false
	}
}

func isScanner(target reflect.Type) bool {
	return reflect.PointerTo(target).Implements(reflect.TypeFor[sql.Scanner]())
}

// hasPgxMethods reports whether a byte slice is a pgtype.BytesScanner or a pgtype.ArraySetter.
func hasPgxMethods(target reflect.Type) bool {
	pointer := reflect.Zero(reflect.PointerTo(target))
	return methodScanBytes.lookup(pointer).IsValid() || methodSetDimensions.lookup(pointer).IsValid()
}

// IsPgxAdapter reports whether dest comes from pgtype.Map.SQLScanner. Its Scan method handles only
// the Go types that pgx has registered, but pgx 5.14 unwraps it and accepts any type.
func IsPgxAdapter(dest any) bool {
	destType := reflect.TypeOf(dest)
	return destType != nil && destType.String() == "*pgtype.sqlScannerWrapper"
}

// ScanWithPgx copies a value that was read from conn earlier into dest, as pgx would have done if
// the row were still there. It uses conn's own type map, which has the types that the user has
// registered. typeName is the column's [sql.ColumnType.DatabaseTypeName].
func ScanWithPgx(conn *sql.Conn, typeName string, value driver.Value, dest any) error {
	// Only pgx's own rows can unwrap the adapter.
	if IsPgxAdapter(dest) {
		return ErrPgxUnavailable
	}

	// The type map and its codecs keep caches, so they need the connection's lock.
	err := ErrPgxUnavailable
	withDriverConn(conn, func(driverConn any) error {
		// Scanning may call the user's code, such as UnmarshalJSON. If a panic reached database/sql,
		// it would close the connection, and the panic would look like a database outage.
		defer func() {
			if cause := recover(); cause != nil {
				err = fmt.Errorf("scanning into %T panicked: %v", dest, cause)
			}
		}()

		if types, isPgx := callChain(driverConn, methodConn, methodTypeMap).(pgxTypeMap); isPgx {
			err = scanAsText(types, typeName, value, dest)
		}
		return nil
	})
	return err
}

// scanAsText turns value back into the text that the server would send, and scans that into dest.
func scanAsText(types pgxTypeMap, typeName string, value driver.Value, dest any) error {
	const textFormat = 0

	oid, isKnown := oidOf(types, typeName)
	if !isKnown {
		return ErrPgxUnavailable
	}

	// With a nil buffer, an empty string would come out as NULL.
	text, err := types.Encode(oid, textFormat, value, []byte{})
	if err != nil {
		return err
	}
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
