package services

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestCIRunsTheSameStepsForEveryCommit(t *testing.T) {
	t.Parallel()
	r := newRepository(t)
	r.fakeMakefile()
	steps := func(args string) string {
		return strings.Join(r.run("BROKEN=nothing .ci/run "+args+" | sed -n 's/^=== //p'"), " ")
	}
	const (
		first = "make check-cli make test make demo "
		last  = "make lint, beside the parts"
	)

	r.run("git switch -qC main")
	require.Equal(t, first+"core "+last, steps(""))

	r.run("touch go.mod; git add .; git commit -qm next")
	require.Equal(t, first+"core "+last, steps(""))
	require.Equal(t, first+"core oldest "+last, steps("--all"))
	require.Equal(t, first+last, steps("--no-parts"))
}

// Bash can forget the linter's status during a long run. A wait without arguments has the same effect, so each part begins with one.
func TestCIFailsOnlyIfAStepHasFailed(t *testing.T) {
	t.Parallel()
	for broken, want := range map[string]string{"nothing": "passed", "test": "failed", "lint": "failed", "test-all": "failed"} {
		t.Run(broken, func(t *testing.T) {
			t.Parallel()
			r := newRepository(t)
			r.fakeMakefile()

			got := r.run(`make() { wait; command make "$@"; }; export -f make
				BROKEN=` + broken + ` .ci/run >&2 && echo passed || echo failed`)

			require.Equal(t, []string{want}, got)
		})
	}
}

func TestCIChecksTheCLIOnlyOnMain(t *testing.T) {
	t.Parallel()
	for checkOut, want := range map[string]string{
		"git switch -qC main":                                      "failed",
		"git switch -q --detach":                                   "failed",
		"git switch -qC feature":                                   "passed",
		"git switch -qC ci; export GITHUB_REF=refs/heads/main":     "failed",
		"git switch -qC main; export GITHUB_REF=refs/pull/7/merge": "passed",
	} {
		r := newRepository(t)
		r.fakeMakefile()

		got := r.run(checkOut + "; BROKEN=check-cli .ci/run >&2 && echo passed || echo failed")

		require.Equal(t, []string{want}, got, checkOut)
	}
}

// repository has only the Makefile and the CI scripts.
type repository struct {
	t   *testing.T
	dir string
}

func newRepository(t *testing.T) repository {
	t.Helper()
	top, err := filepath.Abs("../..")
	require.NoError(t, err)
	r := repository{t, t.TempDir()}
	require.NoError(t, os.Symlink(filepath.Join(top, "Makefile"), filepath.Join(r.dir, "Makefile")))
	require.NoError(t, os.CopyFS(filepath.Join(r.dir, ".ci"), os.DirFS(filepath.Join(top, ".ci"))))
	r.run("git init -q; git add .; git commit -qm first")
	return r
}

// fakeMakefile makes each target succeed at once, except the one that the variable BROKEN names.
func (r repository) fakeMakefile() {
	r.t.Helper()
	const makefile = `
help:; @$(MAKE) -f Makefile help SCENARIOS=core REPEATS=oldest
check-cli test demo lint test-all services-down:; @test $@ != $(BROKEN)
`
	// make prefers this file to the Makefile.
	require.NoError(r.t, os.WriteFile(filepath.Join(r.dir, "GNUmakefile"), []byte(makefile), 0o600))
}

// run returns the words that a script prints.
func (r repository) run(script string) []string {
	r.t.Helper()
	cmd := exec.CommandContext(r.t.Context(), "bash", "-ec", script)
	cmd.Dir, cmd.Stderr = r.dir, r.t.Output()
	cmd.Env = append(cmd.Environ(), "MAKEFLAGS=", "GITHUB_REF=", "GIT_CONFIG_GLOBAL="+os.DevNull, "GIT_COMMITTER_DATE=2020-01-02T00:00Z",
		"GIT_AUTHOR_NAME=test", "GIT_COMMITTER_NAME=test", "EMAIL=test@example.com")
	out, err := cmd.Output()
	require.NoError(r.t, err)
	return strings.Fields(string(out))
}
