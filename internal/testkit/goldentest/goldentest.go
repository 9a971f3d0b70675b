// Package goldentest compares the library's SQL with the files in testdata/sql. It needs no server, so each run of the tests
// shows a change to the statements of any dialect.
package goldentest

import (
	"fmt"
	"os"
	"path/filepath"
	"reflect"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

const howToUpdate = "UPDATE_GOLDEN=1 go test -run TestGolden ./..."

var (
	quotedArgument = regexp.MustCompile(`\\\$\d+`)
	parameter      = regexp.MustCompile(`\$(\d+)`)
	indent         = regexp.MustCompile(`\n\t+`)
	mark           = regexp.MustCompile(`\{[a-zA-Z][^{}]*\}`)
	// Each message of the outbox has a random ID.
	envelope = regexp.MustCompile(`from_base64\([^)]*\)`)
)

// File collects statements, each under the name of the first field or call that has it.
type File struct {
	server *Server
	text   strings.Builder
	known  []*regexp.Regexp
}

// NewFile returns a file for the statements that the server gets from now on.
func (s *Server) NewFile() *File {
	s.sent = nil
	return &File{server: s}
}

// AddFields adds the texts in the fields of a struct.
func (f *File) AddFields(statements any) {
	fields := reflect.ValueOf(statements)
	for i := range fields.NumField() {
		name, value := fields.Type().String()+"."+fields.Type().Field(i).Name, fields.Field(i)
		if value.Kind() == reflect.String {
			f.add(name, value.String())
		} else if value.Kind() == reflect.Slice {
			for _, text := range value.Seq2() {
				f.add(name, text.String())
			}
		}
	}
}

// Add adds the statements that the server got since the last call. The returned function takes the results of the call that sent
// them. It fails the test on an error, because statements could then be missing.
func (f *File) Add(name string) func(results ...any) {
	return func(results ...any) {
		f.server.t.Helper()
		err, _ := results[len(results)-1].(error)
		require.NoError(f.server.t, err, "%s may need an answer to the last of these statements: %q", name, f.server.sent)
		for _, text := range f.server.sent {
			if !slices.ContainsFunc(f.known, func(known *regexp.Regexp) bool { return known.MatchString(text) }) {
				f.add(name, text)
			}
		}
		f.server.sent = nil
	}
}

func (f *File) add(name, text string) {
	if text == "" {
		return
	}
	// MySQL gets its arguments in the text.
	f.known = append(f.known, regexp.MustCompile("^"+quotedArgument.ReplaceAllString(regexp.QuoteMeta(text), `\S+`)+"$"))
	fmt.Fprintf(&f.text, "\n-- %s\n%s;\n", name, strings.Trim(indent.ReplaceAllString(text, "\n\t"), "; \n\t"))
}

// Check fails the test unless the statements are those of testdata/sql/NAME.sql.
func (f *File) Check(t *testing.T, name string) {
	t.Helper()
	got := "-- This command writes the file: " + howToUpdate + "\n" + envelope.ReplaceAllString(f.text.String(), "from_base64('...')")
	for _, found := range mark.FindAllString(got, -1) {
		require.Equal(t, "{shardKey}", found, "a statement has an unknown mark; only the shard key is filled in with the arguments")
	}
	if strings.Contains(name, "sqlite") {
		requireAscendingParameters(t, got)
	}
	path := filepath.Join("testdata", "sql", name+".sql")
	if os.Getenv("UPDATE_GOLDEN") != "" {
		require.NoError(t, os.MkdirAll(filepath.Dir(path), 0o755))
		require.NoError(t, os.WriteFile(path, []byte(got), 0o644))
	}
	want, err := os.ReadFile(path)
	require.NoError(t, err)
	// A comparison of whole files would print both.
	wanted, sent := strings.Split(string(want)+"\n\nEND", "\n\n"), strings.Split(got+"\n\nEND", "\n\n")
	for i := range min(len(wanted), len(sent)) {
		require.Equal(t, wanted[i], sent[i], "the SQL differs from %s; if you want that, run this and review the diff: %s", path, howToUpdate)
	}
}

// requireAscendingParameters enforces a rule that only some SQLite drivers need: they bind arguments in
// the order in which the parameters first appear.
func requireAscendingParameters(t *testing.T, file string) {
	t.Helper()
	for statement := range strings.SplitSeq(file, "\n\n-- ") {
		highest := 0
		for _, match := range parameter.FindAllStringSubmatch(statement, -1) {
			number, err := strconv.Atoi(match[1])
			require.NoError(t, err)
			require.LessOrEqual(t, number, highest+1, "a parameter appears too early in %s", statement)
			highest = max(highest, number)
		}
	}
}
