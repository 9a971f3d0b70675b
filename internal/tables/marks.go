package tables

import (
	"errors"
	"fmt"
	"maps"
	"regexp"
	"strings"
)

// schemaMark stands for the quoted schema and its trailing dot.
const schemaMark = "{schema}"

// markPattern matches {name} and {name argument}. Its first group is the name.
var markPattern = regexp.MustCompile(`\{([a-zA-Z]\w*) ?([^{}]*)\}`)

// Placeholders maps the names of marks to the SQL that replaces them. A mark is a placeholder for a part
// of a statement that varies between databases, and is written {name} or {name argument}. The
// argument replaces {arg} in the mark's SQL, as in this example:
//
//	Placeholders{"bytes": "hex({arg})"}.Expand("{bytes payload}") // returns "hex(payload)"
//
// Two more marks stand for user-supplied values, which could themselves contain braces. They're
// therefore filled in after all the others: {schema} by [In], and {shardKey} by [Bind].
type Placeholders map[string]string

// Filler fills in a statement's marks and schema. List a mark as required if the statement would
// still run without it but be wrong on some servers, so that deleting the mark by accident is an
// error everywhere.
type Filler func(statement string, required ...string) string

// Build calls statements with a [Filler] for the tables, and returns the result along with every
// error that the Filler found. Statements can use the shard key's marks (see [Sharding.marks]) as
// well as those in own.
func Build[S any](t *Tables, own Placeholders, statements func(fill Filler) S) (S, error) {
	marks := t.Sharding.marks()
	maps.Copy(marks, own)
	fillSchema := In(t.Schema)

	var errs []error
	built := statements(func(statement string, required ...string) string {
		filled, err := marks.Fill(statement, required...)
		if err != nil {
			errs = append(errs, err)
		}
		return fillSchema(filled)
	})
	return built, errors.Join(errs...)
}

// Fill replaces a statement's marks. It returns an error if a mark is unknown or a required one is
// missing.
func (m Placeholders) Fill(statement string, required ...string) (string, error) {
	filled := m.Expand(statement)

	for _, mark := range markPattern.FindAllString(filled, -1) {
		if mark != schemaMark && mark != shardKeyMark {
			return "", fmt.Errorf("unknown mark %s in this statement of the library: %s", mark, statement)
		}
	}

	for _, name := range required {
		if !hasMark(statement, name) {
			return "", fmt.Errorf("missing mark {%s} in this statement of the library: %s", name, statement)
		}
	}
	return filled, nil
}

// Expand is like [Placeholders.Fill] without the checks, for statements that are assembled on each call.
// An unknown mark is left in place, where it causes a syntax error and fails TestGolden.
func (m Placeholders) Expand(statement string) string {
	return markPattern.ReplaceAllStringFunc(statement, func(mark string) string {
		name, arg, _ := strings.Cut(strings.Trim(mark, "{}"), " ")

		replacement, ok := m[name]
		if !ok {
			return mark
		}
		return strings.ReplaceAll(replacement, "{arg}", arg)
	})
}

func hasMark(statement, name string) bool {
	for _, match := range markPattern.FindAllStringSubmatch(statement, -1) {
		if match[1] == name {
			return true
		}
	}
	return false
}

// In returns a function that replaces {schema} in a statement. Where the mark opens a string
// literal, as in to_regclass('{schema}idempotency_claim'), the schema's single quotes are escaped.
func In(schema string) func(text string) string {
	escaped := strings.ReplaceAll(schema, "'", "''")

	return strings.NewReplacer(
		"'"+schemaMark, "'"+escaped,
		schemaMark, schema,
	).Replace
}
