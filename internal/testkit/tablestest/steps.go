package tablestest

import (
	"fmt"
	"io/fs"
	"path"
	"testing"
	"testing/fstest"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/migrations"
)

// Steps returns the SQL of a set's migrations.
func Steps(t *testing.T, set migrations.Set, d tables.Dialect, quoted string) []string {
	t.Helper()
	steps, err := set.Steps(d, quoted)
	require.NoError(t, err)
	return steps
}

// WithSteps returns the set of a later release, which has a further file for each statement in all its folders. Their versions begin
// at 100, so they are last only if they are sorted as numbers.
func WithSteps(set migrations.Set, statements ...string) migrations.Set {
	files := fstest.MapFS{}
	names, _ := fs.Glob(set.Files, set.Name+"/*/*")
	for _, name := range names {
		content, _ := fs.ReadFile(set.Files, name)
		files[name] = &fstest.MapFile{Data: content}
		for i, statement := range statements {
			files[fmt.Sprintf("%s/%d_later.sql", path.Dir(name), 100+i)] = &fstest.MapFile{Data: []byte(statement + ";\n")}
		}
	}
	set.Files = files
	return set
}
