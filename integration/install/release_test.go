package install

import (
	"bufio"
	"database/sql"
	"io"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
	_ "modernc.org/sqlite"

	"github.com/watermill-idempotency/idempotency/integration/internal/installtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/manualtest"
)

// TestRelease rehearses a release in a scratch clone, and then uses it as a new service would.
func TestRelease(t *testing.T) {
	t.Parallel()
	user := newUserWithoutReleases(t)
	clone := cloneForRelease(t, user)
	before := clone.Shell(t, "git rev-parse HEAD")
	published := clone.Shell(t, "git ls-remote origin")

	output := clone.Shell(t, "make release VERSION=v0.1.0")

	require.Equal(t, published, clone.Shell(t, "git ls-remote origin"), "something was pushed")
	require.NoDirExists(t, filepath.Join(strings.TrimSpace(clone.Go(t, "env", "GOMODCACHE")), "cache/download", library))
	require.Empty(t, clone.Shell(t, "git status --porcelain"))
	require.Equal(t, before+"maintainer\n", clone.Shell(t, "git log -1 --format=%P%n%an"))
	require.Regexp(t, `^# Changelog\n\n## v0\.1\.0 \(\d{4}-\d\d-\d\d\)\n$`, clone.Shell(t, "cat CHANGELOG.md"))
	require.Equal(t, "v0.1.0", installtest.LastRelease(t, clone.Dir))
	tags := []string{"v0.1.0", "amqpmessage/v0.1.0", "kafkamessage/v0.1.0", "metrics/v0.1.0", "otel/v0.1.0", "cmd/idempotency/v0.1.0"}
	require.ElementsMatch(t, tags, strings.Fields(clone.Shell(t, "git tag")))
	// Only annotated tags have a value for *objectname.
	require.Equal(t, clone.Shell(t, "git rev-parse HEAD"), clone.Shell(t, "git tag --format='%(*objectname)' | uniq"))

	push := regexp.MustCompile(`git push --atomic .*`).FindString(output)
	require.NotEmpty(t, push, output)
	clone.Shell(t, push)
	require.Equal(t, clone.Shell(t, "git rev-parse HEAD"), clone.Shell(t, "git ls-remote origin main | cut -f 1"))

	t.Run("Service", func(t *testing.T) {
		t.Parallel()
		packages, _ := released(t)
		p := user.NewProgram(t)
		p.Get(t, "v0.1.0", packages...)
		p.Build(t, packages...)
		requireOnlyRelease(t, len(tags)-1, p.Go(t, "list", "-m", "all"))

		p.Write(t, manualtest.Block(t, "go", "func main() {", "shop.db"))
		p.Go(t, "mod", "tidy")
		p.Go(t, "build")
		requireOnlyRelease(t, 1, p.Go(t, "version", "-m", "shop"))
		require.Equal(t, "label for order O-104\n", runFirstConsumer(t, p))

		p.Go(t, "install", library+"/cmd/idempotency@v0.1.0")
		requireOnlyRelease(t, 2, p.Shell(t, `go version -m "$GOBIN/idempotency"`))
		require.Contains(t, p.Shell(t, `"$GOBIN/idempotency" version`), "v0.1.0")
		require.Contains(t, p.Shell(t, `DATABASE_URL=sqlite:shop.db "$GOBIN/idempotency" status`), "shop.create-label")
	})

	t.Run("OwnGitServer", func(t *testing.T) {
		t.Parallel()
		p := user.NewProgram(t)
		p.Import(t, library+"/metrics")

		p.Shell(t, host(t, clone)+manualtest.Block(t, "sh", "go get "+library, "go install")+"go build")

		requireOnlyRelease(t, 2, p.Go(t, "list", "-m", "all"))
		requireOnlyRelease(t, 2, p.Shell(t, `go version -m "$GOBIN/idempotency"`))
	})

	// Users never read the modules' go.sum files, but contributors do.
	t.Run("FreshClone", func(t *testing.T) {
		t.Parallel()
		fresh := user.Clone(t)

		fresh.Shell(t, "make check-cli")
		for _, tag := range tags {
			fresh.Go(t, "-C", filepath.Dir(tag), "mod", "tidy", "-diff")
		}
	})
}

func TestReleaseChangesNothingUnlessItSucceeds(t *testing.T) {
	t.Parallel()
	user := newUserWithoutReleases(t)

	// One nested module is enough to reach the last steps, and saves time.
	const shorten = "git rm -rq amqpmessage cmd examples integration kafkamessage metrics; git commit -qm shorten; "

	for name, c := range map[string]struct{ setup, version, want string }{
		"NoVersion":      {"", "", "VERSION must be a v and three numbers"},
		"NoPrefix":       {"", "0.1.0", "VERSION must be a v and three numbers"},
		"LeadingZero":    {"", "v0.01.0", "VERSION must be a v and three numbers"},
		"MajorVersion":   {"", "v2.0.0", "module paths end in /v2"},
		"Branch":         {"git switch -qc feature", "v0.1.0", "git switch main"},
		"ChangedFile":    {"echo >>README.md", "v0.1.0", "M README.md"},
		"UntrackedFile":  {"touch notes.txt", "v0.1.0", "?? notes.txt"},
		"ShallowClone":   {"git fetch -q --depth=1", "v0.1.0", "git fetch --unshallow"},
		"ExistingTag":    {"git tag otel/v0.1.0", "v0.1.0", "otel/v0.1.0 already exists"},
		"EarlierVersion": {"git config column.ui always; git tag v0.1.1; git tag v0.10.0", "v0.9.0", "The last release is v0.10.0"},
		"NoChangelog":    {"", "v0.2.0", "no heading '## v0.2.0 (unreleased)'"},
		"BrokenModule": {
			shorten + "echo 'var _ = missing' >>otel/doc.go; git commit -qam break",
			"v0.1.0", "undefined: missing",
		},
		// An index lock, which an editor may hold, fails the last step, after the tags have arrived.
		"LockedIndex": {shorten + "touch .git/index.lock", "v0.1.0", "can't be fast-forwarded"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			clone := cloneForRelease(t, user)
			clone.Shell(t, c.setup)
			before := state(t, clone)

			output, err := clone.Command(t, "make", "release", "VERSION="+c.version).CombinedOutput()

			require.Error(t, err, "%s", output)
			require.Contains(t, string(output), c.want)
			require.Equal(t, before, state(t, clone))
		})
	}

	t.Run("Interrupted", func(t *testing.T) {
		t.Parallel()
		clone := cloneForRelease(t, user)
		before := state(t, clone)
		cmd := clone.Command(t, "make", "--no-print-directory", "release", "VERSION=v0.1.0")
		cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
		var stderr strings.Builder
		cmd.Stderr = &stderr
		stdout, err := cmd.StdoutPipe()
		require.NoError(t, err)
		require.NoError(t, cmd.Start())

		line, err := bufio.NewReader(stdout).ReadString('\n')
		require.NoError(t, err)
		require.Contains(t, line, "Pinning")
		// SIGINT would be ignored if a script had started this test in the background.
		require.NoError(t, syscall.Kill(-cmd.Process.Pid, syscall.SIGTERM))

		require.Error(t, cmd.Wait())
		require.Contains(t, stderr.String(), "v0.1.0 wasn't released")
		require.Equal(t, before, state(t, clone))
	})
}

// newUserWithoutReleases deletes the real releases from the user's copy of the repository, so that
// v0.1.0 can be released again.
func newUserWithoutReleases(t *testing.T) installtest.User {
	t.Helper()
	user := installtest.NewUser(t, root)
	installtest.Run(t, user.Repository, nil, "sh", "-ec", "git --git-dir=. tag --delete $(git --git-dir=. tag)")
	return user
}

// cloneForRelease returns a clone whose changelog announces v0.1.0. It removes the library from the
// go.sum files, which may have the hash of the real v0.1.0.
func cloneForRelease(t *testing.T, user installtest.User) installtest.Program {
	t.Helper()
	clone := user.Clone(t)
	clone.Shell(t, `
		printf '# Changelog\n\n## v0.1.0 (unreleased)\n' >CHANGELOG.md
		for file in $(git grep -l '^`+library+` ' '*.sum'); do
			git show "HEAD:$file" | grep -v '^`+library+` ' >"$file"
		done
		git commit -qam prepare`)
	return clone
}

// state describes a clone's branches, tags and uncommitted changes.
func state(t *testing.T, clone installtest.Program) string {
	t.Helper()
	return clone.Shell(t, "git show-ref --head; git status --porcelain --branch --ignored; git diff HEAD")
}

// requireOnlyRelease checks the library's modules in the output of "go list -m" or "go version -m".
func requireOnlyRelease(t *testing.T, modules int, output string) {
	t.Helper()
	require.NotContains(t, output, "=>", "a module is replaced")
	found := regexp.MustCompile(regexp.QuoteMeta(library)+`\S*[ \t](v\S+)`).FindAllStringSubmatch(output, -1)
	require.Len(t, found, modules, output)
	for _, match := range found {
		require.Equal(t, "v0.1.0", match[1], match[0])
	}
}

// runFirstConsumer runs the guide's program until it has committed a label, and returns what it
// printed.
func runFirstConsumer(t *testing.T, p installtest.Program) string {
	t.Helper()
	cmd := p.Command(t, "./shop")
	cmd.Stderr = t.Output()
	pipe, err := cmd.StdoutPipe()
	require.NoError(t, err)
	require.NoError(t, cmd.Start())
	stdout := bufio.NewReader(pipe)
	first, err := stdout.ReadString('\n')
	require.NoError(t, err)

	db, err := sql.Open("sqlite", filepath.Join(p.Dir, "shop.db")+"?_pragma=busy_timeout(30000)")
	require.NoError(t, err)
	defer func() { require.NoError(t, db.Close()) }()
	await.Value(t, 1, func() (labels int) {
		require.NoError(t, db.QueryRowContext(t.Context(), "select count(*) from label").Scan(&labels))
		return labels
	})

	require.NoError(t, cmd.Process.Signal(os.Interrupt))
	rest, err := io.ReadAll(stdout)
	require.NoError(t, err)
	require.NoError(t, cmd.Wait())
	return first + string(rest)
}
