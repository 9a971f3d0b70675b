package api

import (
	"os"
	"strings"
	"testing"
	"testing/fstest"

	"github.com/stretchr/testify/require"
)

const releasedCode = `package shop

func Open(name string, options ...Option) (*Store, error) { return nil, nil }
func Unlisted() {}

type Option func(*config)
type config struct{}

type Store struct{ base }
type base struct{ Limit int }

func (base) Purge() {}
func (*Store) Vacuum() {}

type Receipt struct{ Total int }

type Observer interface{ Observe() }
`

const releasedPage = "Call `shop.Open`, set `Limit` and read the `Total`. Unlisted goods need an `Observer` or an `Option`.\n" +
	"```go\nstore.Purge()\nother.Unlisted()\n```\n"

func TestCheckFindsOnlyShownBreaksWithoutSteps(t *testing.T) {
	t.Parallel()
	const steps = "## v0.2.0 (unreleased)\n\n### Upgrade steps\n\n#### Names\n\n"
	removeOpen := []string{"func Open", "func open"}

	for title, c := range map[string]struct {
		replace   []string
		changelog string
		want      string
	}{
		"RemovedWithoutStep":   {removeOpen, steps, "shop.Open"},
		"RemovedWithStep":      {removeOpen, steps + "Replace `shop.Open`.", ""},
		"StepForNamesake":      {removeOpen, steps + "Replace `sql.Open` and `shop.OpenAll`.", "shop.Open"},
		"NamedOutsideTheSteps": {removeOpen, steps + "### Added\n\n`shop.Open`", "shop.Open"},
		"StepOfOlderVersion":   {removeOpen, steps + "## v0.1.0 (2027-01-01)\n\n### Upgrade steps\n\n`shop.Open`", "shop.Open"},
		"NotShown":             {[]string{"Unlisted", "unlisted", "Vacuum", "vacuum"}, steps, ""},

		"ChangedParameter":   {[]string{"name string", "name []byte"}, steps, "shop.Open"},
		"NoLongerVariadic":   {[]string{"...Option", "[]Option"}, steps, "shop.Open"},
		"RemovedMethod":      {[]string{"Purge", "purge"}, steps, "Store.Purge"},
		"MethodWithStep":     {[]string{"Purge", "purge"}, steps + "Remove `Store.Purge`.", ""},
		"PointerReceiver":    {[]string{"(base) Purge", "(*base) Purge"}, steps, "Store.Purge"},
		"ChangedField":       {[]string{"Limit int", "Limit int64"}, steps, "Store.Limit"},
		"RemovedType":        {[]string{"Receipt", "receipt"}, steps, "shop.Receipt"},
		"NewInterfaceMethod": {[]string{"Observe()", "Observe(); Close()"}, steps, "shop.Observer"},

		"RenamedParameter":  {[]string{"name string", "path string"}, steps, ""},
		"RenamedHiddenType": {[]string{"config", "settings", "base", "common"}, steps, ""},
		"NewField":          {[]string{"Total int", "Total, Tax int"}, steps, ""},
	} {
		t.Run(title, func(t *testing.T) {
			t.Parallel()
			release := writeRepository(t, releasedCode, "docs/guide.md", releasedPage)
			checkout := writeRepository(t, strings.NewReplacer(c.replace...).Replace(releasedCode), "CHANGELOG.md", c.changelog)

			require.Equal(t, c.want, strings.Join(breaksWithoutSteps(t, release, checkout), " "))
		})
	}
}

func writeRepository(t *testing.T, code, page, text string) (dir string) {
	t.Helper()
	dir = t.TempDir()
	require.NoError(t, os.CopyFS(dir, fstest.MapFS{
		"go.mod":  {Data: []byte("module example.com/shop\n\ngo 1.25\n")},
		"shop.go": {Data: []byte(code)},
		page:      {Data: []byte(text)},
	}))
	return dir
}
