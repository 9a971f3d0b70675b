package tables

import (
	"encoding/hex"
	"fmt"
	"slices"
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
	// Replace everything in a single pass, since a value may itself look like a placeholder.
	return strings.NewReplacer(argReplacements(args)...).Replace(query)
}

// argReplacements pairs $1, $2 and so on with the arguments' literals, for [strings.NewReplacer].
func argReplacements(args []any) []string {
	replacements := make([]string, 0, 2*len(args))

	// Go backward so that the replacer tries $10 before $1.
	for i, arg := range slices.Backward(args) {
		replacements = append(replacements, "$"+strconv.Itoa(i+1), literal(arg))
	}
	return replacements
}

// literal returns the SQL for an argument. Types without a case of their own aren't escaped, so
// they must be numbers or booleans.
func literal(arg any) string {
	switch arg := arg.(type) {
	case nil:
		return "null"
	case []byte:
		return stringLiteral(string(arg))
	case string:
		return stringLiteral(arg)
	case KeyList:
		return keyListLiteral(arg)
	case RowList:
		return rowListLiteral(arg)
	case BoundSQL:
		return string(arg)
	default:
		return fmt.Sprint(arg)
	}
}

// stringLiteral returns a literal that means the same bytes in any character set and SQL mode that
// a handler may leave behind. It uses hex only where necessary, to keep the server's logs readable.
func stringLiteral(value string) string {
	if strings.ContainsFunc(value, needsHex) {
		return "x'" + hex.EncodeToString([]byte(value)) + "'"
	}
	return "_binary'" + value + "'"
}

func needsHex(r rune) bool {
	isPrintableASCII := r >= ' ' && r <= '~'
	return !isPrintableASCII || r == '\'' || r == '\\'
}

// keyListLiteral returns a two-column query with a row for each key, for use in a FROM clause.
func keyListLiteral(keys KeyList) string {
	selects := make([]string, len(keys))
	for i, key := range keys {
		selects[i] = "select " + stringLiteral(key[0]) + "," + stringLiteral(key[1])
	}
	return strings.Join(selects, " union all ")
}

// rowListLiteral returns the rows in the form "(1,2),(3,4)".
func rowListLiteral(rows RowList) string {
	tuples := make([]string, len(rows))
	for i, row := range rows {
		values := make([]string, len(row))
		for j, value := range row {
			values[j] = literal(value)
		}
		tuples[i] = "(" + strings.Join(values, ",") + ")"
	}
	return strings.Join(tuples, ",")
}
