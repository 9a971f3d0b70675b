// Package services has the scripts that start the servers of the tests.
package services

import (
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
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

func TestMakeTestCompilesNoBrokerClientAndNoCgo(t *testing.T) {
	t.Parallel()
	servers.SkipIfShort(t)
	command := words(t, "make", "-n", "test")
	require.NotContains(t, command, "-race")

	// The standard library has a replacement for each of its cgo files.
	list := []string{"list", "-deps", "-test", "-f", "{{with .Module}}{{.Path}}{{if $.CgoFiles}}:cgo{{end}}{{end}}"}
	modules := words(t, "go", append(list, folders(command)...)...)

	require.Contains(t, modules, "github.com/jackc/pgx/v5")
	for _, module := range modules {
		require.NotRegexp(t, `:cgo|sarama|franz|kafka|amqp|nats|redis`, module, "move the test that imports it to another part")
	}
}

func TestRepeatsHaveNoFolderOfTheirOwn(t *testing.T) {
	t.Parallel()
	servers.SkipIfShort(t)

	everyCommit := folders(words(t, "make", "-n", "test", "test-all", "PARTS=$(subst +, ,$(SCENARIOS))"))
	repeats := folders(words(t, "make", "-n", "test-all", "PARTS=$(REPEATS)"))

	// This driver repeats the scenarios in its own folder, because it can't share a program with mattn's.
	everyCommit = append(everyCommit, "./integration/stores/drivers/ncruces")
	require.Subset(t, packagesWithTests(t, everyCommit...), packagesWithTests(t, repeats...))
}

func TestEachPackageOfTheLibraryRunsWithTheRaceDetector(t *testing.T) {
	t.Parallel()
	servers.SkipIfShort(t)

	var watched []string
	for _, part := range []string{"core", "race"} {
		command := words(t, "make", "-n", "test-all", "PARTS="+part)
		require.Contains(t, command, "-race")
		watched = append(watched, folders(command)...)
	}

	require.Subset(t, packagesWithTests(t, watched...), packagesWithTests(t, "./..."))
}

func TestMissingServerFailsAPackageOnce(t *testing.T) {
	t.Parallel()
	servers.SkipIfShort(t)
	cmd := exec.CommandContext(t.Context(), "go", "test", "-vet=off", "../../postgres")
	cmd.Env = append(cmd.Environ(), string(servers.PostgreSQL)+"=")

	out, err := cmd.CombinedOutput()

	require.Error(t, err)
	require.Regexp(t, `"make test".* -short`, string(out))
	require.Less(t, strings.Count(string(out), "\n"), 15, "%s", out)
}

// A renamed variable is enough to break a mutant, so the first command that a contributor runs must notice it.
func TestMakeTestChecksThatMutantsFitTheCode(t *testing.T) {
	t.Parallel()
	servers.SkipIfShort(t)

	require.Contains(t, words(t, "make", "-n", "test"), "./integration/mutants")
	require.NotContains(t, words(t, "make", "-n", "test-all", "PARTS=docs"), "./integration/mutants", `"make test" already has it`)
}

func folders(command []string) []string {
	isFolder := regexp.MustCompile(`^\./[\w./]*$`).MatchString
	return slices.DeleteFunc(slices.Clone(command), func(word string) bool { return !isFolder(word) })
}

func packagesWithTests(t *testing.T, patterns ...string) []string {
	t.Helper()
	return words(t, "go", append([]string{"list", "-e", "-find", "-f", "{{if or .TestGoFiles .XTestGoFiles}}{{.ImportPath}}{{end}}"}, patterns...)...)
}

// words returns the output of a program that runs in the top folder, without the flags of the make that runs this test.
func words(t *testing.T, program string, args ...string) []string {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), program, args...)
	cmd.Dir, cmd.Stderr = "../..", t.Output()
	cmd.Env = append(cmd.Environ(), "MAKEFLAGS=", "TESTFLAGS=", "CGO_ENABLED=1")
	out, err := cmd.Output()
	require.NoError(t, err)
	require.NotEmpty(t, out)
	return strings.Fields(string(out))
}
