// Package services has the scripts that start the servers of the tests.
package services

import (
	"os"
	"os/exec"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// The Makefile chooses tests by their folders, so the tests of a folder that it does not name would never run.
func TestMakefileNamesEachFolderWithTests(t *testing.T) {
	t.Parallel()
	makefile, err := os.ReadFile("../../Makefile")
	require.NoError(t, err)
	var patterns []string
	for _, match := range regexp.MustCompile(`\s(\./[\w./]+)`).FindAllSubmatch(makefile, -1) {
		if pattern := string(match[1]); pattern != "./go.mod" {
			patterns = append(patterns, pattern)
		}
	}

	require.Subset(t, packagesWithTests(t, patterns...), packagesWithTests(t, "work"))
}

func packagesWithTests(t *testing.T, patterns ...string) []string {
	t.Helper()
	list := exec.Command("go", append([]string{"list", "-e", "-find", "-f", "{{if or .TestGoFiles .XTestGoFiles}}{{.ImportPath}}{{end}}"}, patterns...)...)
	list.Dir, list.Stderr = "../..", t.Output()
	out, err := list.Output()
	require.NoError(t, err)
	require.NotEmpty(t, out)
	return strings.Fields(string(out))
}
