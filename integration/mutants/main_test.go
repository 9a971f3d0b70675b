package main

import (
	"fmt"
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
	tests := make(map[string]string)
	for i, m := range mutants {
		line := fmt.Sprintf("integration/mutants/mutants.txt:%d", i+1)
		if i > 0 && m.file < mutants[i-1].file {
			t.Errorf("%s: %s must come before %s; sort the lines", line, m.file, mutants[i-1].file)
		}
		if _, err := m.apply(root); err != nil {
			t.Errorf("%s: the mutant no longer applies to %s; update this line: %v", line, m.file, err)
		}
		if tests[m.folder] == "" {
			tests[m.folder] = readTests(t, filepath.Join(root, m.folder))
		}
		if name, _, _ := strings.Cut(m.test, "/"); !strings.Contains(tests[m.folder], "func "+strings.Trim(name, "^$")) {
			t.Errorf("%s: %s has no %s; name the test that finds the mutant now", line, m.folder, name)
		}
	}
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
