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
	sources, err := readSources(root)
	require.NoError(t, err)
	tests := make(map[string]string)
	for i, m := range mutants {
		line := fmt.Sprintf("integration/mutants/mutants.txt:%d", i+1)
		if i > 0 && m.folder < mutants[i-1].folder {
			t.Errorf("%s: %s must come before %s; sort the lines", line, m.folder, mutants[i-1].folder)
		}
		if _, err := m.apply(sources); err != nil {
			t.Errorf("%s: the mutant no longer applies; update this line: %v", line, err)
		}
		if tests[m.testFolder] == "" {
			tests[m.testFolder] = readTests(t, filepath.Join(root, m.testFolder))
		}
		if name, _, _ := strings.Cut(m.test, "/"); !strings.Contains(tests[m.testFolder], "func "+strings.Trim(name, "^$")) {
			t.Errorf("%s: %s has no %s; name the test that finds the mutant now", line, m.testFolder, name)
		}
	}
}

func TestAMutantFollowsItsCode(t *testing.T) {
	t.Parallel()
	m := mutant{folder: "outbox", old: "lock()", new: "skip()"}
	neighbor := source{path: "outboxes/lease.go", text: "lock()"}
	moved := source{path: "outbox/internal/dialect/lease.go", text: "begin(); lock()"}

	changed, err := m.apply([]source{moved, neighbor})
	require.NoError(t, err)
	require.Equal(t, source{path: moved.path, text: "begin(); skip()"}, changed)

	_, err = m.apply([]source{neighbor})
	require.ErrorContains(t, err, "0 times")

	_, err = m.apply([]source{moved, {path: "outbox/forward.go", text: "lock()"}})
	require.ErrorContains(t, err, "2 times [outbox/internal/dialect/lease.go outbox/forward.go]")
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
