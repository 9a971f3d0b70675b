package main

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// The code that a mutant changes must still be there, and so must the test that finds it.
func TestMutantsFitTheCode(t *testing.T) {
	t.Parallel()
	const root = "../.."
	mutants, err := parse(list)
	require.NoError(t, err)
	var misfits []string
	tests := make(map[string]string)
	for i, m := range mutants {
		if i > 0 && m.file < mutants[i-1].file {
			misfits = append(misfits, m.file+" must come before "+mutants[i-1].file)
		}
		if _, err := m.apply(root); err != nil {
			misfits = append(misfits, m.file+": "+err.Error())
		}
		if tests[m.folder] == "" {
			tests[m.folder] = readTests(t, filepath.Join(root, m.folder))
		}
		if name, _, _ := strings.Cut(m.test, "/"); !strings.Contains(tests[m.folder], "func "+strings.Trim(name, "^$")) {
			misfits = append(misfits, m.folder+" has no "+name)
		}
	}
	require.Empty(t, strings.Join(misfits, "\n"))
}

func readTests(t *testing.T, dir string) (text string) {
	t.Helper()
	files, err := filepath.Glob(filepath.Join(dir, "*_test.go"))
	require.NoError(t, err)
	for _, file := range files {
		code, err := os.ReadFile(file)
		require.NoError(t, err)
		text += string(code)
	}
	return text
}
