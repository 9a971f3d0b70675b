package services

import (
	"os"
	"strings"
	"testing"
	"testing/fstest"

	"github.com/stretchr/testify/require"
)

func TestCheckCLIFailsOnlyIfCompiledCodeDiffers(t *testing.T) {
	t.Parallel()
	for change, want := range map[string]string{
		"echo >>README.md": "passed",
		"echo package operator >operator/new_test.go": "passed",
		"echo >>outbox/outbox.go":                     "passed",
		"echo >>cmd/idempotency/main.go":              "passed",

		"git tag v0.1.0; go -C cmd/idempotency mod edit -require " + library + "@v0.1.0": "passed",

		"echo >>operator/page.go":                         "failed",
		"echo >>store.go":                                 "failed",
		"echo >>go.mod":                                   "failed",
		"echo >>operator/assets/page.css":                 "failed",
		"rm operator/assets/page.js":                      "failed",
		"echo package operator >operator/page_windows.go": "failed",
		"git reset -q --soft HEAD~2":                      "failed",
	} {
		r := newRepositoryWithCLI(t)

		got := r.run(change + "; git add .; git commit -qm change; .ci/check-cli >&2 && echo passed || echo failed")

		require.Equal(t, []string{want}, got, change)
	}
}

func TestCheckCLIPrintsTheCommandThatFixesIt(t *testing.T) {
	t.Parallel()
	r := newRepositoryWithCLI(t)
	r.run("echo fixed >operator/assets/page.css; git commit -qam fix")

	report := strings.Join(r.run("! .ci/check-cli 2>&1"), " ")
	require.Contains(t, report, "operator/assets/page.css")
	_, fix, _ := strings.Cut(report, "and then run:")

	// A module cache of its own keeps this made-up library out of the real one.
	installed := r.run("export GOFLAGS=-modcacherw GOMODCACHE=" + t.TempDir() + "; (" + fix + ") >&2" +
		"; .ci/check-cli >&2; GOWORK=off go -C cmd/idempotency run .")

	require.Equal(t, []string{"fixed"}, installed)
}

const library = "github.com/watermill-idempotency/idempotency"

// newRepositoryWithCLI returns a small workspace whose CLI requires the previous commit, and prints an embedded file.
func newRepositoryWithCLI(t *testing.T) repository {
	t.Helper()
	files := fstest.MapFS{}
	for name, text := range map[string]string{
		"go.work":                  "go 1.25\nuse (\n.\n./cmd/idempotency\n)\n",
		"go.mod":                   "module " + library + "\n\ngo 1.25\n",
		"store.go":                 "package idempotency",
		"outbox/outbox.go":         "package outbox",
		"operator/assets/page.css": "stale",
		"operator/assets/page.js":  "",
		"operator/page.go": `package operator
			import ("embed"; _ "` + library + `")
			//go:embed assets
			var Assets embed.FS`,
		"cmd/idempotency/go.mod": "module " + library + "/cmd/idempotency\n\ngo 1.25\n",
		"cmd/idempotency/main.go": `package main
			import ("os"; "` + library + `/operator")
			func main() { css, _ := operator.Assets.ReadFile("assets/page.css"); os.Stdout.Write(css) }`,
	} {
		files[name] = &fstest.MapFile{Data: []byte(text)}
	}

	r := newRepository(t)
	require.NoError(t, os.CopyFS(r.dir, files))
	r.run(`git add .; git commit -qm library
		go -C cmd/idempotency mod edit -require ` + library + `@v0.0.0-20200102000000-$(git rev-parse --short=12 HEAD)
		git commit -qam require`)
	return r
}
