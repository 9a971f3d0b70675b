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
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
)

const root = "../.."

var (
	fence       = regexp.MustCompile("(?ms)^```go\n(.*?)^```$")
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
	for name, text := range pages(t) {
		for _, at := range fence.FindAllStringSubmatchIndex(text, -1) {
			code := text[at[2]:at[3]]
			line := 1 + strings.Count(text[:at[2]], "\n")
			switch {
			case strings.Contains(code, "\nfunc main() {"): // Other tests run whole programs.
			case strings.HasPrefix(code, "package main"): // A whole file must compile with its own imports.
				overlay.addFile(t, position(t, name, line)+strings.Replace(code, "main", "docs", 1))
			default:
				overlay.addBlock(t, position(t, name, line), code)
			}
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

// TestFirstConsumer runs the program of first-consumer.md.
func TestFirstConsumer(t *testing.T) {
	t.Parallel()
	code := fence.FindStringSubmatch(pages(t)["docs/guides/first-consumer.md"])[1]

	process := build(t, code).start(nil)

	require.Equal(t, "label for order O-104", await.Receive(t, process.lines))
	select {
	case line := <-process.lines:
		t.Errorf("the event took effect twice, or the program ended: %q", line)
	case <-time.After(time.Second):
	}
	require.NotContains(t, process.stop(), "label for order")
}

// TestVersions compares the page of versions with what the tests use.
func TestVersions(t *testing.T) {
	t.Parallel()
	page := pages(t)["docs/versions.md"]
	isListed := regexp.MustCompile(`ThreeDotsLabs/|/(sarama|go-sql-driver/mysql|pgx/v5|pq|go-sqlite3|pgdriver)$|^modernc.org/sqlite$`)
	var rows []string
	for module, versions := range builtVersions(t) {
		if isListed.MatchString(module) {
			slices.Sort(versions)
			rows = append(rows, fmt.Sprintf("| `%s` | %s |", module, strings.Join(slices.Compact(versions), ", ")))
		}
	}
	require.ElementsMatch(t, rows, regexp.MustCompile(`(?m)^.* \| v\d.*$`).FindAllString(page, -1), "docs/versions.md must have the rows of list A")

	services := readFile(t, filepath.Join(root, "integration/services/compose.yml"))
	for _, image := range regexp.MustCompile(`image: (?:\w+/)?(\w+):(\d+(?:\.\d+)?)`).FindAllStringSubmatch(services, -1) {
		if !regexp.MustCompile(`(?im)^\| ` + image[1] + `\w* \|.* ` + regexp.QuoteMeta(image[2]) + `\b`).MatchString(page) {
			t.Errorf("docs/versions.md lacks %s %s", image[1], image[2])
		}
	}
}

// builtVersions returns the versions of each module that the tests compile. The workspace selects the newest that any go.mod names,
// and the part "modules" builds each released module alone.
func builtVersions(t *testing.T) map[string][]string {
	t.Helper()
	servers.SkipIfShort(t)
	clone, err := filepath.Abs(root)
	require.NoError(t, err)
	list := func(dir, workspace string, args ...string) string {
		const library = "github.com/watermill-idempotency/idempotency"
		cmd := exec.CommandContext(t.Context(), "go", append([]string{"list"}, args...)...)
		cmd.Dir, cmd.Stderr = dir, t.Output()
		// The released modules require an earlier commit, which only this clone has.
		cmd.Env = append(cmd.Environ(), "GOWORK="+workspace, "GOPRIVATE="+library,
			"GIT_CONFIG_COUNT=1", "GIT_CONFIG_KEY_0=url."+clone+".insteadOf", "GIT_CONFIG_VALUE_0=https://"+library)
		out, err := cmd.Output()
		require.NoError(t, err)
		return string(out)
	}
	compiled := []string{"-deps", "-test", "-f", "{{with .Module}}{{.Path}}@{{(or .Replace .).Version}}{{end}}", "work"}

	built := list(root, "auto", compiled...)
	for file := range strings.Lines(list(root, "auto", "-m", "-f", "{{.GoMod}}")) {
		if !strings.Contains(readFile(t, strings.TrimSpace(file)), "\nreplace") {
			built += list(filepath.Dir(file), "off", compiled...)
		}
	}
	versions := make(map[string][]string)
	for word := range strings.FieldsSeq(built) {
		module, version, _ := strings.Cut(word, "@")
		versions[module] = append(versions[module], version)
	}
	return versions
}

func TestGoVersions(t *testing.T) {
	t.Parallel()
	read := func(name string) string { return readFile(t, filepath.Join(root, name)) }
	version := regexp.MustCompile(`(?m)^go (\d+\.\d+)`).FindStringSubmatch(read("go.work"))[1]

	require.Contains(t, read("go.mod"), "\ngo "+version)
	require.Contains(t, read("README.md"), "The library needs Go "+version)
	require.Contains(t, read("README.md"), "Go "+version+" and `make`")
	require.Contains(t, read(".github/workflows/ci.yml"), "golang:"+version)
	require.Contains(t, read(".github/workflows/parts.yml"), "golang:"+version)
	require.Contains(t, read("docs/versions.md"), "| Go | "+version+" |")
	require.Contains(t, read("CONTRIBUTING.md"), "You need Go "+version)
}

// pages returns the documentation by path from the root.
func pages(t *testing.T) map[string]string {
	t.Helper()
	pages := make(map[string]string)
	for _, pattern := range []string{"*.md", "docs/*.md", "docs/*/*.md", "examples/*.md"} {
		files, err := filepath.Glob(filepath.Join(root, pattern))
		require.NoError(t, err)
		for _, file := range files {
			name, err := filepath.Rel(root, file)
			require.NoError(t, err)
			pages[filepath.ToSlash(name)] = readFile(t, file)
		}
	}
	return pages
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
