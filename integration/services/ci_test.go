package services

import (
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// turns is the number of commits after which .ci/parts chooses the same parts again.
const turns = 6

func TestCIGivesEachPartATurn(t *testing.T) {
	t.Parallel()
	r := newRepository(t)
	all := r.run(".ci/parts --all")
	var chosen []string

	for range turns {
		parts := r.run("git commit -qm next --allow-empty; .ci/parts")
		require.Subset(t, parts, []string{"kafka", "rabbitmq", "kills+chaos", "core", "swarm"})
		require.Less(t, len(parts), len(all))
		chosen = append(chosen, parts...)
	}

	require.Subset(t, chosen, all)
}

func TestCIRunsAPartWhoseTestsHaveChanged(t *testing.T) {
	t.Parallel()
	for _, part := range newRepository(t).run(".ci/parts --all") {
		// The tests of main run each time in "make test", and only the race detector waits for its turn.
		if part == "main" {
			continue
		}
		t.Run(part, func(t *testing.T) {
			t.Parallel()
			r := newRepository(t)
			if slices.Contains(r.run(".ci/parts"), part) {
				r.run("git commit -qm next --allow-empty")
			}

			for _, folder := range folders(words(t, "make", "-n", "test-all", "PARTS="+part)) {
				// The parts modules and oldest run tests that other parts own, so they follow the files go.mod instead.
				file := filepath.Join(strings.TrimSuffix(folder, "..."), "new_test.go")
				if part == "modules" || part == "oldest" {
					file = "go.mod"
				}
				parts := r.run("mkdir -p " + filepath.Dir(file) + "; touch " + file + "; git add .; .ci/parts; git reset -q --hard")
				require.Contains(t, parts, part, "add %s to the table in .ci/parts", folder)
			}
		})
	}
}

func TestCIFindsTheCommitsOfAChange(t *testing.T) {
	t.Parallel()
	r := newRepository(t)
	require.NotContains(t, r.run(".ci/parts"), "browser")
	oneRound := strings.Repeat("git commit -qm next --allow-empty; ", turns) + ".ci/parts"

	onMain := r.run("mkdir operator; touch operator/page.go; git add .; " + oneRound)
	nextDay := r.run("export GIT_COMMITTER_DATE=2020-01-03T00:00Z; " + oneRound)
	onBranch := r.run("git update-ref refs/remotes/origin/main $(git rev-list --max-parents=0 HEAD); .ci/parts")

	require.Contains(t, onMain, "browser")
	require.NotContains(t, nextDay, "browser")
	require.Contains(t, onBranch, "browser")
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

// repository has only the files that choose the parts. Their commit is a day older than all others.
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
	r.run("git init -q; git add .; GIT_COMMITTER_DATE=2020-01-01T00:00Z git commit -qm first; git commit -qm second --allow-empty")
	return r
}

// fakeMakefile makes each target succeed at once, except the one that the variable BROKEN names.
func (r repository) fakeMakefile() {
	r.t.Helper()
	const makefile = "help:; @echo 'PARTS of test-all: core'\ncheck-cli test demo lint test-all services-down:; @test $@ != $(BROKEN)\n"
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
