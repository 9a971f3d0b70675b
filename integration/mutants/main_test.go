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
	var misfits []string
	for folder, mutants := range mutants {
		tests := readTests(t, filepath.Join(root, folder))
		for _, m := range mutants {
			if _, err := m.apply(root); err != nil {
				misfits = append(misfits, m.file+": "+err.Error())
			}
			if name, _, _ := strings.Cut(m.test, "/"); !strings.Contains(tests, "func "+strings.Trim(name, "^$")) {
				misfits = append(misfits, folder+" has no "+name)
			}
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
