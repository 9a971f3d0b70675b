package tables

import (
	"encoding/hex"
	"fmt"
	"strconv"
	"strings"
)

// RowList is an argument that [Bind] expands to the rows of a VALUES clause.
type RowList [][]any

// BoundSQL is an argument that [Bind] inserts verbatim. Use it to nest the result of an earlier
// Bind in another query, so that the values in it aren't searched for placeholders again. Never
// convert user input to it.
type BoundSQL string

// Bind replaces $1, $2 and so on in a MySQL query with the arguments as escaped literals. A
// prepared statement would cost another round trip, and would convert strings to the session's
// character set, which a handler may have changed.
func Bind(query string, args ...any) string {
	// An argument can be a large payload, so the statement is allocated once and written in place.
	var out strings.Builder
	out.Grow(len(query) + literalsSize(args))

	// Only the query is searched, since a value may itself look like a placeholder.
	for {
		before, after, found := strings.Cut(query, "$")
		out.WriteString(before)
		if !found {
			return out.String()
		}

		query = strings.TrimLeft(after, "0123456789")
		digits := after[:len(after)-len(query)]
		if n, err := strconv.Atoi(digits); err == nil && 1 <= n && n <= len(args) {
			writeLiteral(&out, args[n-1])
		} else {
			out.WriteString("$" + digits)
		}
	}
}

// literalsSize estimates how many bytes the arguments take up in a statement.
func literalsSize(args []any) int {
	// This leaves room for a number, or for the text around a string.
	const overhead = 24

	size := overhead * len(args)
	for _, arg := range args {
		switch arg := arg.(type) {
		case []byte:
			size += encodedSize(arg)
		case string:
			size += encodedSize(arg)
		case BoundSQL:
			size += len(arg)
		case RowList:
			for _, row := range arg {
				size += literalsSize(row)
			}
		}
	}
	return size
}

func encodedSize[T string | []byte](value T) int {
	if needsHex(value) {
		return hex.EncodedLen(len(value))
	}
	return len(value)
}

// writeLiteral writes the SQL for an argument. Types without a case of their own aren't escaped, so
// they must be numbers or booleans.
func writeLiteral(out *strings.Builder, arg any) {
	switch arg := arg.(type) {
	case nil:
		out.WriteString("null")
	case []byte:
		writeString(out, arg)
	case string:
		writeString(out, arg)
	case KeyList:
		writeKeyList(out, arg)
	case RowList:
		writeRowList(out, arg)
	case BoundSQL:
		out.WriteString(string(arg))
	default:
		fmt.Fprint(out, arg)
	}
}

// writeString writes a literal that means the same bytes in any character set and SQL mode that a
// handler may leave behind. It uses hex only where necessary, to keep the server's logs readable.
func writeString[T string | []byte](out *strings.Builder, value T) {
	const hexDigits = "0123456789abcdef"

	if needsHex(value) {
		out.WriteString("x'")
		for i := range len(value) {
			out.WriteByte(hexDigits[value[i]>>4])
			out.WriteByte(hexDigits[value[i]&0xf])
		}
	} else {
		out.WriteString("_binary'")
		for i := range len(value) {
			out.WriteByte(value[i])
		}
	}
	out.WriteByte('\'')
}

func needsHex[T string | []byte](value T) bool {
	for i := range len(value) {
		r := value[i]
		isPrintableASCII := r >= ' ' && r <= '~'
		if !isPrintableASCII || r == '\'' || r == '\\' {
			return true
		}
	}
	return false
}

// writeKeyList writes a two-column query with a row for each key, for use in a FROM clause.
func writeKeyList(out *strings.Builder, keys KeyList) {
	for i, key := range keys {
		if i > 0 {
			out.WriteString(" union all ")
		}
		out.WriteString("select ")
		writeString(out, key[0])
		out.WriteByte(',')
		writeString(out, key[1])
	}
}

// writeRowList writes the rows in the form "(1,2),(3,4)".
func writeRowList(out *strings.Builder, rows RowList) {
	for i, row := range rows {
		if i > 0 {
			out.WriteByte(',')
		}
		out.WriteByte('(')
		for j, value := range row {
			if j > 0 {
				out.WriteByte(',')
			}
			writeLiteral(out, value)
		}
		out.WriteByte(')')
	}
}
