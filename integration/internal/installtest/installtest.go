// Package installtest builds programs as users of the library do: with the go command, from a git repository.
package installtest

import (
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
)

const (
	// Library is the path of the root module.
	Library = "github.com/watermill-idempotency/idempotency"

	// FirstRelease is the oldest commit that users may have installed.
	FirstRelease = "7c84fe801729232416d8e5ef47a6c5537cfda2f1"
)

// LastRelease returns the tag or commit of the last release.
func LastRelease(t *testing.T, root string) string {
	t.Helper()
	text, err := os.ReadFile(filepath.Join(root, ".ci/last-release"))
	require.NoError(t, err)
	return strings.TrimSpace(string(text))
}

// User has an empty module cache.
type User struct {
	// Commit has the files of the checkout.
	Commit string
	// Repository is the folder of the git repository that has the commit.
	Repository string
	env        []string
}

// NewUser commits the files of the checkout to a temporary repository, which the user's git takes for the published one.
func NewUser(t *testing.T, root string) User {
	t.Helper()
	servers.SkipIfShort(t)
	checkout, err := filepath.Abs(root)
	require.NoError(t, err)
	repository := t.TempDir()
	git := func(args ...string) string {
		args = append([]string{"--git-dir=" + repository, "--work-tree=" + checkout, "-c", "user.name=test", "-c", "user.email=test"}, args...)
		return strings.TrimSpace(Run(t, checkout, nil, "git", args...))
	}
	Run(t, repository, nil, "git", "init", "--quiet", "--bare", "--initial-branch=main")
	git("fetch", "--quiet", checkout, "HEAD:main")
	git("add", "--all")
	git("commit", "--quiet", "--allow-empty", "--message=test")

	cache, proxy, _ := strings.Cut(strings.TrimSpace(Run(t, root, nil, "go", "env", "GOMODCACHE", "GOPROXY")), "\n")
	return User{Commit: git("rev-parse", "HEAD"), Repository: repository, env: []string{
		"GOWORK=off",
		"GOFLAGS=-modcacherw -trimpath", // deletes modules with the test, and reuses what earlier tests have compiled
		"GOMODCACHE=" + t.TempDir(),
		"GOPROXY=file://" + cache + "/cache/download," + proxy,
		"GOPRIVATE=" + Library,
		"GIT_CONFIG_COUNT=1",
		"GIT_CONFIG_KEY_0=url." + repository + ".insteadOf",
		"GIT_CONFIG_VALUE_0=https://" + Library,
	}}
}

// Program is a module outside of the checkout.
type Program struct {
	env []string
	Dir string
}

// NewProgram returns a module without code or requirements.
func (u User) NewProgram(t *testing.T) Program {
	t.Helper()
	p := Program{slices.Concat(u.env, []string{"GOBIN=" + t.TempDir()}), t.TempDir()}
	p.Go(t, "mod", "init", "example.com/shop")
	return p
}

// Clone returns a maintainer's clone of the repository.
func (u User) Clone(t *testing.T) Program {
	t.Helper()
	p := Program{u.env, t.TempDir()}
	Run(t, p.Dir, nil, "git", "clone", "--quiet", "--config=user.name=maintainer", "--config=user.email=test", u.Repository, ".")
	return p
}

// Get requires packages at a commit.
func (p Program) Get(t *testing.T, commit string, packages ...string) {
	t.Helper()
	args := []string{"get"}
	for _, name := range packages {
		args = append(args, name+"@"+commit)
	}
	p.Go(t, args...)
}

// Build compiles a package that imports others.
func (p Program) Build(t *testing.T, packages ...string) {
	t.Helper()
	p.Import(t, packages...)
	p.Go(t, "build")
}

// Import writes a package that imports others.
func (p Program) Import(t *testing.T, packages ...string) {
	t.Helper()
	p.Write(t, "package shop\n\nimport _ \""+strings.Join(packages, "\"\nimport _ \"")+"\"\n")
}

// Write writes main.go.
func (p Program) Write(t *testing.T, code string) {
	t.Helper()
	require.NoError(t, os.WriteFile(filepath.Join(p.Dir, "main.go"), []byte(code), 0o600))
}

// Go runs the go command in the module, and returns what it prints.
func (p Program) Go(t *testing.T, args ...string) string {
	t.Helper()
	return Run(t, p.Dir, p.env, "go", args...)
}

// Command prepares a command that runs in the module.
func (p Program) Command(t *testing.T, name string, args ...string) *exec.Cmd {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), name, args...)
	cmd.Dir, cmd.Env = p.Dir, append(os.Environ(), p.env...)
	return cmd
}

// Shell runs commands in the module, as a user who has not configured git or the go command for the library.
// It returns what they print, and fails the test if they save a setting of either.
func (p Program) Shell(t *testing.T, script string) string {
	t.Helper()
	gitSettings, goSettings := filepath.Join(t.TempDir(), "gitconfig"), filepath.Join(t.TempDir(), "env")
	unconfigured := []string{"GOPRIVATE=", "GOWORK=", "GIT_CONFIG_COUNT=0", "GIT_CONFIG_GLOBAL=" + gitSettings, "GOENV=" + goSettings}
	// The machine may reach the checksums only through its saved setting.
	checksums := "GOSUMDB=" + strings.TrimSpace(p.Go(t, "env", "GOSUMDB"))
	output := Run(t, p.Dir, slices.Concat(p.env, unconfigured, []string{checksums}), "sh", "-ec", script)
	require.NoFileExists(t, gitSettings)
	require.NoFileExists(t, goSettings)
	return output
}

// Run returns what a command prints.
func Run(t *testing.T, dir string, env []string, name string, args ...string) string {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), name, args...)
	var stdout, stderr strings.Builder
	cmd.Dir, cmd.Env, cmd.Stdout, cmd.Stderr = dir, append(os.Environ(), env...), &stdout, &stderr
	require.NoError(t, cmd.Run(), "%s %s\n%s", name, strings.Join(args, " "), &stderr)
	return stdout.String()
}
