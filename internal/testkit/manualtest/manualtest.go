// Package manualtest gives tests the manual's code. It finds a block by its content, so that the
// block can move to another page or step without breaking a test.
package manualtest

import (
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// fence matches a code block, which is indented if it's part of a list.
var fence = regexp.MustCompile("(?ms)^( *)```(\\w*)\n(.*?)^ *```$")

// A CodeBlock is a fenced block of a page.
type CodeBlock struct {
	// Page is the path from the repository's root, and Line is where the code starts.
	Page string
	Line int

	Language string
	Code     string
}

// Pages returns the text of each Markdown page by its path from the repository's root.
func Pages(t *testing.T) map[string]string {
	t.Helper()
	_, file, _, _ := runtime.Caller(0)
	root := os.DirFS(filepath.Join(filepath.Dir(file), "../../.."))

	pages := make(map[string]string)
	for _, pattern := range []string{"*.md", "docs/*.md", "docs/*/*.md", "examples/*.md"} {
		names, err := fs.Glob(root, pattern)
		require.NoError(t, err)

		for _, name := range names {
			text, err := fs.ReadFile(root, name)
			require.NoError(t, err)
			pages[name] = string(text)
		}
	}
	return pages
}

// Blocks returns the blocks in a language that contain all the texts, sorted by page and line.
func Blocks(t *testing.T, language string, texts ...string) []CodeBlock {
	t.Helper()
	pages := Pages(t)
	var blocks []CodeBlock
	for _, name := range slices.Sorted(maps.Keys(pages)) {
		for _, block := range parse(name, pages[name]) {
			isMissing := func(text string) bool { return !strings.Contains(block.Code, text) }
			if block.Language == language && !slices.ContainsFunc(texts, isMissing) {
				blocks = append(blocks, block)
			}
		}
	}
	return blocks
}

// Block returns the code in a language that contains all the texts. A block that consists of just
// one of the texts wins, since nothing else could tell it from a longer one. Otherwise, the test
// fails if there's no such block, or if several with different code match.
func Block(t *testing.T, language string, texts ...string) string {
	t.Helper()
	blocks := Blocks(t, language, texts...)
	require.NotEmpty(t, blocks, "the manual has no %s block with %q", language, texts)

	for _, block := range blocks {
		if slices.Contains(texts, strings.TrimSuffix(block.Code, "\n")) {
			return block.Code
		}
	}

	first := blocks[0]
	for _, other := range blocks[1:] {
		require.Equal(t, first.Code, other.Code, "%q matches both %s:%d and %s:%d, so add a text that only one has",
			texts, first.Page, first.Line, other.Page, other.Line)
	}
	return first.Code
}

// Find returns the first group of a pattern, for advice that the manual gives outside a code block.
// The test fails if nothing matches, or if the manual gives different advice in two places.
func Find(t *testing.T, pattern string) string {
	t.Helper()
	advice := regexp.MustCompile(pattern)
	found := make(map[string]bool)
	for _, text := range Pages(t) {
		for _, match := range advice.FindAllStringSubmatch(text, -1) {
			found[match[1]] = true
		}
	}

	require.Len(t, found, 1, "the manual must have one match for %s", pattern)
	return slices.Collect(maps.Keys(found))[0]
}

func parse(name, page string) []CodeBlock {
	var blocks []CodeBlock
	for _, at := range fence.FindAllStringSubmatchIndex(page, -1) {
		indent, language, indented := page[at[2]:at[3]], page[at[4]:at[5]], page[at[6]:at[7]]

		var code strings.Builder
		for line := range strings.Lines(indented) {
			code.WriteString(strings.TrimPrefix(line, indent))
		}

		line := 1 + strings.Count(page[:at[6]], "\n")
		blocks = append(blocks, CodeBlock{Page: name, Line: line, Language: language, Code: code.String()})
	}
	return blocks
}
