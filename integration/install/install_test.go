// Package install installs each part of the library as users do: with the go command, from a git repository.
package install

import (
	"net/http/cgi"
	"net/http/httptest"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/installtest"
)

const (
	root    = "../.."
	library = installtest.Library
)

// TestInstall installs the files of the checkout, committed or not.
func TestInstall(t *testing.T) {
	t.Parallel()
	user := installtest.NewUser(t, root)
	packages, commands := released(t)
	require.Contains(t, packages, library+"/metrics")
	require.Contains(t, commands, library+"/cmd/idempotency")

	for _, name := range packages {
		t.Run(path.Base(name), func(t *testing.T) {
			t.Parallel()
			p := user.NewProgram(t)
			p.Get(t, user.Commit, name)
			p.Build(t, name)
		})
	}

	t.Run("AllPackages", func(t *testing.T) {
		t.Parallel()
		p := user.NewProgram(t)
		p.Get(t, user.Commit, packages...)
		p.Build(t, packages...)
	})

	t.Run("Commands", func(t *testing.T) {
		t.Parallel()
		for _, name := range commands {
			user.NewProgram(t).Go(t, "install", name+"@"+user.Commit)
		}
	})

	// A program that requires two modules does not build if a package has moved from one to the other.
	t.Run("Upgrade", func(t *testing.T) {
		t.Parallel()
		used := []string{library, library + "/postgres", library + "/sqlstore", library + "/amqpmessage", library + "/metrics", library + "/otel"}
		p := user.NewProgram(t)
		p.AllowFirstRelease(t)
		p.Get(t, installtest.FirstRelease, used...)
		p.Build(t, used...)

		p.Get(t, user.Commit, library)
		p.Build(t, used...)
		p.Get(t, user.Commit, used...)
		p.Build(t, used...)
	})
}

// TestREADME runs the README's commands as they stand, and builds the first program of the manual with them.
func TestREADME(t *testing.T) {
	t.Parallel()
	for name, locate := range map[string]func(t *testing.T, repository string) string{"Clone": clone, "GitURL": serve} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			user := installtest.NewUser(t, root)
			p := user.NewProgram(t)
			p.Write(t, block(t, "docs/guides/first-consumer.md", "package main"))
			commands := strings.Replace(block(t, "README.md", "git config"), "/path/to/clone", locate(t, user.Repository), 1)

			p.Shell(t, commands+"go mod tidy; go build; go get "+library+"/kafkamessage "+library+"/metrics")

			require.Contains(t, p.Go(t, "list", "-m", library), user.Commit[:12])
		})
	}
}

// block returns the code block of a page that begins with the given text.
func block(t *testing.T, page, begin string) string {
	t.Helper()
	text, err := os.ReadFile(filepath.Join(root, page))
	require.NoError(t, err)
	_, code, found := strings.Cut(string(text), "\n"+begin)
	require.True(t, found, "%s has no block that begins with %q", page, begin)
	code, _, _ = strings.Cut(code, "```")
	return begin + code
}

func clone(t *testing.T, repository string) (folder string) {
	t.Helper()
	folder = t.TempDir()
	installtest.Run(t, folder, nil, "git", "clone", "--quiet", repository, ".")
	return folder
}

func serve(t *testing.T, repository string) (url string) {
	t.Helper()
	git, err := exec.LookPath("git")
	require.NoError(t, err)
	server := httptest.NewServer(&cgi.Handler{Path: git, Args: []string{"http-backend"}, Env: []string{"GIT_PROJECT_ROOT=" + filepath.Dir(repository), "GIT_HTTP_EXPORT_ALL=1"}})
	t.Cleanup(server.Close)
	return server.URL + "/" + filepath.Base(repository)
}

// released returns the packages and commands of all modules that the go command can install. It refuses those with a replace
// directive.
func released(t *testing.T) (packages, commands []string) {
	t.Helper()
	for _, pattern := range []string{"go.mod", "*/go.mod", "*/*/go.mod"} {
		files, err := filepath.Glob(filepath.Join(root, pattern))
		require.NoError(t, err)
		for _, file := range files {
			text, err := os.ReadFile(file)
			require.NoError(t, err)
			if strings.Contains(string(text), "\nreplace ") {
				continue
			}
			for line := range strings.Lines(installtest.Run(t, filepath.Dir(file), nil, "go", "list", "-f", "{{if .GoFiles}}{{.Name}} {{.ImportPath}}{{end}}", "./...")) {
				name, importPath, _ := strings.Cut(strings.TrimSpace(line), " ")
				switch {
				case name == "main":
					commands = append(commands, importPath)
				case !strings.Contains(importPath, "/internal/"):
					packages = append(packages, importPath)
				}
			}
		}
	}
	return packages, commands
}
