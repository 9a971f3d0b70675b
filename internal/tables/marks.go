package tables

import (
	"errors"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strconv"
	"strings"
)

// Marks has the SQL for the places in which statements vary, by name. A statement marks such a place with {name}, or with
// {name text} if the SQL has {arg} for that text.
//
// Two further marks stand for texts of users, which may contain braces. So they are filled in last: {schema} by [In], and
// {shardKey} by [Bind].
type Marks map[string]string

var mark = regexp.MustCompile(`\{([a-zA-Z]\w*) ?([^{}]*)\}`)

// Fill replaces the marks of a statement. It returns an error if one is unknown, or if the statement lacks a required one.
func (m Marks) Fill(statement string, required ...string) (string, error) {
	filled := m.Expand(statement)
	for _, left := range mark.FindAllString(filled, -1) {
		if left != "{schema}" && left != shardKeyMark {
			return "", fmt.Errorf("unknown mark %s in this statement of the library: %s", left, statement)
		}
	}
	found := mark.FindAllStringSubmatch(statement, -1)
	for _, name := range required {
		if !slices.ContainsFunc(found, func(parts []string) bool { return parts[1] == name }) {
			return "", fmt.Errorf("missing mark {%s} in this statement of the library: %s", name, statement)
		}
	}
	return filled, nil
}

// Expand is [Marks.Fill] for a statement that is assembled for each call. An unknown mark stays in the text, where it is a syntax
// error for the database, and fails TestGolden.
func (m Marks) Expand(statement string) string {
	return mark.ReplaceAllStringFunc(statement, func(found string) string {
		name, arg, _ := strings.Cut(found[1:len(found)-1], " ")
		if text, ok := m[name]; ok {
			return strings.ReplaceAll(text, "{arg}", arg)
		}
		return found
	})
}

// Numbered turns the question marks of a statement into $1, $2 and so on.
func Numbered(text string) string {
	parts := strings.Split(text, "?")
	for i := 1; i < len(parts); i++ {
		parts[i] = "$" + strconv.Itoa(i) + parts[i]
	}
	return strings.Join(parts, "")
}

// Filler fills in the schema and the marks of a statement. Name the marks as required without which the statement would still
// run, but be wrong on some servers.
type Filler func(statement string, required ...string) string

// Build returns the statements of a subject, and all errors in their marks. They can use the marks of the shard key besides their own.
func Build[S any](t *Tables, own Marks, statements func(in Filler) S) (S, error) {
	marks, inSchema := t.Sharding.marks(), In(t.Schema)
	maps.Copy(marks, own)
	var errs []error
	built := statements(func(statement string, required ...string) string {
		filled, err := marks.Fill(statement, required...)
		errs = append(errs, err)
		return inSchema(filled)
	})
	return built, errors.Join(errs...)
}
