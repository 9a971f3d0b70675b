package tables

import (
	"errors"
	"fmt"
	"maps"
	"regexp"
	"strings"
)

// schemaPlaceholder stands for the quoted schema and its trailing dot.
const schemaPlaceholder = "{schema}"

// placeholderPattern matches {name} and {name argument}. Its first group is the name.
var placeholderPattern = regexp.MustCompile(`\{([a-zA-Z]\w*) ?([^{}]*)\}`)

// Placeholders maps placeholder names to the SQL that replaces them. A placeholder stands for a
// part of a statement that varies between databases, and is written {name} or {name argument}. The
// argument replaces {arg} in the placeholder's SQL, as in this example:
//
//	Placeholders{"bytes": "hex({arg})"}.Expand("{bytes payload}") // returns "hex(payload)"
//
// Two more placeholders stand for user-supplied values, which could themselves contain braces.
// They're therefore filled in after all the others: {schema} by [In], and {shardKey} by
// [bindWithShardKey].
type Placeholders map[string]string

// Filler fills in a statement's placeholders and schema. List a placeholder as required if the
// statement would still run without it but be wrong on some servers, so that deleting the
// placeholder by accident is an error everywhere.
type Filler func(statement string, required ...string) string

// Build calls statements with a [Filler] for the tables, and returns the result along with every
// error that the Filler found. Statements can use the shard key's placeholders (see
// [Tables.shardPlaceholders]) as well as those in own.
func Build[S any](t *Tables, own Placeholders, statements func(fill Filler) S) (S, error) {
	placeholders := t.shardPlaceholders()
	maps.Copy(placeholders, own)
	fillSchema := In(t.Schema)

	var errs []error
	built := statements(func(statement string, required ...string) string {
		filled, err := placeholders.Fill(statement, required...)
		if err != nil {
			errs = append(errs, err)
		}
		return fillSchema(filled)
	})
	return built, errors.Join(errs...)
}

// Fill replaces a statement's placeholders. It returns an error if a placeholder is unknown or a
// required one is missing.
func (p Placeholders) Fill(statement string, required ...string) (string, error) {
	filled := p.Expand(statement)

	for _, placeholder := range placeholderPattern.FindAllString(filled, -1) {
		if placeholder != schemaPlaceholder && placeholder != shardKeyPlaceholder {
			return "", fmt.Errorf("unknown placeholder %s in internal SQL statement: %s", placeholder, statement)
		}
	}

	for _, name := range required {
		if !hasPlaceholder(statement, name) {
			return "", fmt.Errorf("missing placeholder {%s} in internal SQL statement: %s", name, statement)
		}
	}
	return filled, nil
}

// Expand is like [Placeholders.Fill] without the checks, for statements that are assembled on each
// call. An unknown placeholder is left in place, where it causes a syntax error and fails
// TestGolden.
func (p Placeholders) Expand(statement string) string {
	return placeholderPattern.ReplaceAllStringFunc(statement, func(placeholder string) string {
		name, arg, _ := strings.Cut(strings.Trim(placeholder, "{}"), " ")

		replacement, ok := p[name]
		if !ok {
			return placeholder
		}
		return strings.ReplaceAll(replacement, "{arg}", arg)
	})
}

func hasPlaceholder(statement, name string) bool {
	for _, match := range placeholderPattern.FindAllStringSubmatch(statement, -1) {
		if match[1] == name {
			return true
		}
	}
	return false
}

// In returns a function that makes a statement use the tables in schema, by replacing {schema}.
// Where the placeholder opens a string literal, as in to_regclass('{schema}idempotency_claim'), the
// schema's single quotes are escaped.
func In(schema string) func(text string) string {
	escaped := strings.ReplaceAll(schema, "'", "''")

	return strings.NewReplacer(
		"'"+schemaPlaceholder, "'"+escaped,
		schemaPlaceholder, schema,
	).Replace
}
