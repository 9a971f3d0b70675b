// Package api checks that the changelog has an upgrade step for each break of a name that the last
// release's documentation showed.
//
// It can't judge a step, and it doesn't see changes in behavior.
package api

import (
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/installtest"
)

const root = "../.."

var (
	codeOnPage = regexp.MustCompile("(?s)```.*?```|`[^`]+`")
	goComment  = regexp.MustCompile(`(?m)(^|\s)//.*$`)

	unreleasedEntry = regexp.MustCompile(`(?ms)^## \S+ \(unreleased\)$(.*?)(?:^## |\z)`)
	stepsSection    = regexp.MustCompile(`(?ms)^### Upgrade steps$(.*?)(?:^### |\z)`)
)

func TestBreaksHaveUpgradeSteps(t *testing.T) {
	t.Parallel()
	release := installtest.LastRelease(t, root)
	archive, old := filepath.Join(t.TempDir(), "release.tar"), t.TempDir()
	installtest.Run(t, root, nil, "git", "archive", "--output", archive, release)
	installtest.Run(t, old, nil, "tar", "-xf", archive)

	for _, name := range breaksWithoutSteps(t, old, root) {
		t.Errorf("`%s` is in the documentation of %s, but was removed or changed; "+
			`restore it, or name it like that under "Upgrade steps" in CHANGELOG.md`, name, release)
	}
}

// breaksWithoutSteps compares two copies of the repository, and returns the names that the
// changelog of the second has to mention, but doesn't.
func breaksWithoutSteps(t *testing.T, release, checkout string) []string {
	t.Helper()
	before, after := exportedNames(t, release), exportedNames(t, checkout)
	shown := shownCode(t, release)
	steps := upgradeSteps(t, checkout)

	var missing []string
	for name, uses := range before {
		isLost := func(use string) bool { return !slices.Contains(after[name], use) }
		if !slices.ContainsFunc(uses, isLost) || !name.isShownIn(shown) {
			continue
		}

		// The step for a type that's gone covers its members.
		if _, exists := after[name.topLevel()]; !exists {
			name = name.topLevel()
		}
		if !name.isSpelledIn(steps) {
			missing = append(missing, name.String())
		}
	}

	slices.Sort(missing)
	return slices.Compact(missing)
}

// isShownIn errs on the side of yes, since pages often leave out a name's package or type.
func (n name) isShownIn(code string) bool {
	if n.member != "" {
		return regexp.MustCompile(`\b` + n.member + `\b`).MatchString(code)
	}
	return regexp.MustCompile(`(\b` + n.pkg + `\.|[^.\w])` + n.object + `\b`).MatchString(code)
}

// isSpelledIn requires the package or type, so that a step about a namesake doesn't count.
func (n name) isSpelledIn(steps string) bool {
	return regexp.MustCompile(`\b` + regexp.QuoteMeta(n.String()) + `\b`).MatchString(steps)
}

// shownCode returns the code of the README, the manual and the example programs.
func shownCode(t *testing.T, dir string) string {
	t.Helper()
	var code []string
	require.NoError(t, fs.WalkDir(os.DirFS(dir), ".", func(file string, _ fs.DirEntry, err error) error {
		isExample := strings.HasPrefix(file, "examples/") && !strings.Contains(file, "/testdata/")
		isForUsers := file == "README.md" || strings.HasPrefix(file, "docs/") || isExample

		switch {
		case isForUsers && path.Ext(file) == ".md":
			code = append(code, codeOnPage.FindAllString(readFile(t, dir, file), -1)...)
		case isExample && path.Ext(file) == ".go" && !strings.HasSuffix(file, "_test.go"):
			code = append(code, goComment.ReplaceAllString(readFile(t, dir, file), ""))
		}
		return err
	}))

	require.NotEmpty(t, code)
	return strings.Join(code, "\n")
}

// upgradeSteps returns the steps of the unreleased version. Those of older entries are about other
// changes.
func upgradeSteps(t *testing.T, dir string) string {
	t.Helper()
	entry := unreleasedEntry.FindString(readFile(t, dir, "CHANGELOG.md"))
	return stepsSection.FindString(entry)
}

func readFile(t *testing.T, dir, file string) string {
	t.Helper()
	text, err := os.ReadFile(filepath.Join(dir, file))
	require.NoError(t, err)
	return string(text)
}
