package tables

import (
	"strconv"
	"strings"
)

// statementSeparator separates the statements in a string that holds several. Only a semicolon at
// the end of a line counts.
const statementSeparator = ";\n"

// LastStatement returns the last of the statements in text, which are separated by a semicolon at
// the end of a line.
func LastStatement(text string) string {
	semicolon := strings.LastIndex(text, statementSeparator)
	if semicolon < 0 {
		return text
	}
	return text[semicolon+len(";"):]
}

// Numbered replaces the question marks in a statement with $1, $2 and so on. It doesn't parse the
// SQL, so the statement must have no question marks in literals or JSON operators.
func Numbered(text string) string {
	parts := strings.Split(text, "?")
	for i := 1; i < len(parts); i++ {
		parts[i] = "$" + strconv.Itoa(i) + parts[i]
	}
	return strings.Join(parts, "")
}

// Quote encloses an identifier or string in the given quote character, doubling any that it
// contains.
func Quote(quote, text string) string {
	return quote + strings.ReplaceAll(text, quote, quote+quote) + quote
}

// Literal quotes text for a PostgreSQL statement that can't have parameters. The result doesn't depend
// on standard_conforming_strings.
func Literal(text string) string {
	return "e" + Quote("'", strings.ReplaceAll(text, `\`, `\\`))
}

// Unquote returns the plain name of a quoted schema, without the trailing dot. It panics if quoted
// is empty.
func Unquote(quoted string) string {
	name := strings.TrimSuffix(quoted, ".")

	quote := quoted[:1]
	if quote != `"` && quote != "`" {
		// PostgreSQL only quotes names that need it.
		return name
	}
	return strings.ReplaceAll(name[1:len(name)-1], quote+quote, quote)
}
