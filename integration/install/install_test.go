// Package install installs each part of the library as users do: with the go command, from a git repository.
package install

import (
	"os"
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

	t.Run("README", func(t *testing.T) {
		t.Parallel()
		readme, err := os.ReadFile(filepath.Join(root, "README.md"))
		require.NoError(t, err)
		_, code, _ := strings.Cut(string(readme), "```go\n")
		code, _, _ = strings.Cut(code, "```")
		p := user.NewProgram(t)
		p.Get(t, user.Commit, library)
		p.Write(t, code)
		p.Go(t, "mod", "tidy")
		p.Go(t, "build")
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
