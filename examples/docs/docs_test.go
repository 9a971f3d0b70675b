//go:build !docs

// Package docs tests the documentation. The code of its pages runs on PostgreSQL, Kafka and RabbitMQ.
package docs

import (
	"encoding/json"
	"fmt"
	"go/parser"
	"go/token"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"regexp"
	"runtime/debug"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/manualtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
)

const root = "../.."

var (
	isTopLevel  = regexp.MustCompile(`(?m)\A(//.*\n)*(func|type|var) `)
	onlyImports = regexp.MustCompile(`\Aimport \([^)]*\)\n\z`)
	comment     = regexp.MustCompile(`// .*`)
	areOptions  = regexp.MustCompile(`\Aidempotency\.With`)
	declared    = regexp.MustCompile(`(?m)^(\w+(?:, \w+)*) :=`)
)

// TestCodeBlocks compiles all Go code of the documentation. Code may use what
// given_test.go imports and declares. Then it runs the tests there, which call functions of the documentation.
func TestCodeBlocks(t *testing.T) {
	t.Parallel()
	servers.Address(t, servers.PostgreSQL)
	overlay := newOverlay(t)
	for _, block := range manualtest.Blocks(t, "go") {
		at := position(t, block.Page, block.Line)
		switch {
		case strings.Contains(block.Code, "\nfunc main() {"): // Other tests run whole programs.
		case strings.HasPrefix(block.Code, "package main"): // A whole file must compile with its own imports.
			overlay.addFile(t, at+strings.Replace(block.Code, "main", "docs", 1))
		default:
			overlay.addBlock(t, at, block.Code)
		}
	}
	require.Greater(t, len(overlay.Replace), 20)

	args := []string{"test", "-tags=docs", "-overlay=" + overlay.write(t), "-count=1"}
	if info, ok := debug.ReadBuildInfo(); ok && slices.Contains(info.Settings, debug.BuildSetting{Key: "-race", Value: "true"}) {
		args = append(args, "-race")
	}
	out, err := exec.CommandContext(t.Context(), "go", args...).CombinedOutput()
	require.NoError(t, err, "%s", out)
}

func TestFirstConsumer(t *testing.T) {
	t.Parallel()
	code := manualtest.Block(t, "go", "func main() {", "shop.db")

	process := build(t, code).start(nil)

	require.Equal(t, "label for order O-104", await.Receive(t, process.lines))
	select {
	case line := <-process.lines:
		t.Errorf("the event took effect twice, or the program ended: %q", line)
	case <-time.After(time.Second):
	}
	require.NotContains(t, process.stop(), "label for order")
}

// The changelog is left out, because it may name the previous release's version.
func TestManualAndWorkflowsNameTheRequiredGoVersion(t *testing.T) {
	t.Parallel()
	required := regexp.MustCompile(`(?m)^go (\d+\.\d+)`).FindStringSubmatch(readFile(t, filepath.Join(root, "go.mod")))[1]
	texts := manualtest.Pages(t)
	delete(texts, "CHANGELOG.md")
	require.Contains(t, readFile(t, filepath.Join(root, "go.work")), "go "+required)
	for _, name := range []string{".github/workflows/ci.yml", ".github/workflows/parts.yml"} {
		texts[name] = readFile(t, filepath.Join(root, name))
		require.Contains(t, texts[name], "golang:"+required, name)
	}
	version := regexp.MustCompile(`(?:\bGo\s|golang:)(1\.\d+)`)

	require.Regexp(t, version, texts["README.md"])
	for name, text := range texts {
		for _, match := range version.FindAllStringSubmatch(text, -1) {
			require.Equal(t, required, match[1], "%s has %q", name, match[0])
		}
	}
}

func TestManualListsTheServersOfTheComposeFile(t *testing.T) {
	t.Parallel()
	page := manualtest.Pages(t)["docs/versions.md"]
	services := readFile(t, filepath.Join(root, "integration/services/compose.yml"))

	for _, image := range regexp.MustCompile(`image: (?:\w+/)?(\w+):(\d+(?:\.\d+)?)`).FindAllStringSubmatch(services, -1) {
		if !regexp.MustCompile(`(?im)^\| ` + image[1] + `\w* \|.* ` + regexp.QuoteMeta(image[2]) + `\b`).MatchString(page) {
			t.Errorf("docs/versions.md lacks %s %s", image[1], image[2])
		}
	}
}

func readFile(t *testing.T, name string) string {
	t.Helper()
	text, err := os.ReadFile(name)
	require.NoError(t, err)
	return string(text)
}

// overlay adds files to this folder for the go command.
type overlay struct {
	Replace map[string]string // by path

	dir, temporary string
	imports        map[string]string // by name
}

func newOverlay(t *testing.T) *overlay {
	t.Helper()
	dir, err := os.Getwd()
	require.NoError(t, err)
	given, err := parser.ParseFile(token.NewFileSet(), "given_test.go", nil, parser.ImportsOnly)
	require.NoError(t, err)
	o := &overlay{Replace: make(map[string]string), dir: dir, temporary: t.TempDir(), imports: make(map[string]string)}
	for _, spec := range given.Imports {
		imported, err := strconv.Unquote(spec.Path.Value)
		require.NoError(t, err)
		name := path.Base(imported)
		if spec.Name != nil {
			name = spec.Name.Name
		}
		o.imports[name] = imported
	}
	return o
}

// position returns the directive that makes the compiler report its errors at the line of a page.
func position(t *testing.T, page string, line int) string {
	t.Helper()
	file, err := filepath.Abs(filepath.Join(root, page))
	require.NoError(t, err)
	return fmt.Sprintf("//line %s:%d\n", file, line)
}

// addBlock adds a block of code with the imports that it uses. Statements become a function, and options become a list.
func (o *overlay) addBlock(t *testing.T, position, code string) {
	t.Helper()
	var file strings.Builder
	file.WriteString("package docs\n" + o.importsFor(code))
	switch {
	case onlyImports.MatchString(code): // Blank imports check the paths without being reported as unused.
		file.WriteString(position + strings.ReplaceAll(code, "\t\"", "\t_ \""))
	case isTopLevel.MatchString(code):
		file.WriteString(position + code)
	case areOptions.MatchString(code):
		fmt.Fprintf(&file, "func _() {\n_ = []idempotency.Option{\n%s%s}}\n", position, code)
	default:
		fmt.Fprintf(&file, "func _() error {\n%s%s", position, code)
		for _, names := range declared.FindAllStringSubmatch(code, -1) {
			fmt.Fprintf(&file, "_ = []any{%s}\n", names[1])
		}
		file.WriteString("return nil\n}\n")
	}
	o.addFile(t, file.String())
}

// importsFor returns the imports of given_test.go that the code uses and lacks.
func (o *overlay) importsFor(code string) string {
	code = comment.ReplaceAllString(code, "")
	var imports strings.Builder
	for name, imported := range o.imports {
		if regexp.MustCompile(`\b`+name+`\.[A-Z]`).MatchString(code) && !strings.Contains(code, "\t"+strconv.Quote(imported)+"\n") {
			fmt.Fprintf(&imports, "import %s %q\n", name, imported)
		}
	}
	return imports.String()
}

func (o *overlay) addFile(t *testing.T, code string) {
	t.Helper()
	name := fmt.Sprintf("block%d_test.go", len(o.Replace))
	o.Replace[filepath.Join(o.dir, name)] = filepath.Join(o.temporary, name)
	require.NoError(t, os.WriteFile(filepath.Join(o.temporary, name), []byte(code), 0o600))
}

func (o *overlay) write(t *testing.T) string {
	t.Helper()
	text, err := json.Marshal(o)
	require.NoError(t, err)
	file := filepath.Join(o.temporary, "overlay.json")
	require.NoError(t, os.WriteFile(file, text, 0o600))
	return file
}
