package display

import (
	"runtime"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// FuzzDiff checks that no change is left out: the old lines without the removed ones are the new lines without the added ones.
func FuzzDiff(f *testing.F) {
	f.Add("abcdefghijkl", "aXcdefghijl")
	f.Add("", "a")
	f.Add("ab", "ba")
	f.Add(strings.Repeat("a", 100)+"z", strings.Repeat("b", 70)+"z")
	f.Fuzz(func(t *testing.T, before, after string) {
		// The first line keeps a text from being JSON, and short texts fit into a difference.
		split := func(text string) []string {
			return strings.Split("x"+strings.ReplaceAll(prefix(text, maxDiffLines/2-1), "\n", ""), "")
		}
		old, edited := split(before), split(after)
		balance, changes := make(map[string]int), 0
		for _, line := range old {
			balance[escape(line)]++
		}
		for _, line := range edited {
			balance[escape(line)]--
		}

		for _, line := range Diff([]byte(strings.Join(old, "\n")), []byte(strings.Join(edited, "\n"))) {
			n := map[string]int{"-": -1, "+": 1}[line.Sign]
			balance[line.Text] += n
			changes += n * n
		}

		require.Equal(t, slices.Equal(old, edited), changes == 0)
		for text, n := range balance {
			require.Zero(t, n, text)
		}
	})
}

func TestDiffShowsEachChangeOfLargeJSON(t *testing.T) {
	t.Parallel()
	items := strings.Repeat(`{"n":1},`, maxIndentedBytes/8)
	before := `[{"zip":9008},` + items + `{"id":12345678901234567890}]`

	shown := Diff([]byte(before), []byte(`[{"zip": "9008"}, `+items+`{"id":12345678901234567000}]`))

	require.Subset(t, shown, []DiffLine{{"+", `[{"zip":"9008"}`}, {"+", `{"id":12345678901234567000}]`}})
	require.Len(t, shown, 9)

	shown = Diff([]byte(strings.TrimSuffix(before, "]")), []byte(before))

	require.Len(t, shown, 2, "the repair of broken JSON is not hidden behind lines that only look new")
	require.Contains(t, shown[1].Text, "890}]")
}

func TestDiffShowsOnlyTheRepairOfBrokenJSON(t *testing.T) {
	t.Parallel()

	for _, test := range []struct{ broken, repaired, want string }{
		{`{"a":1,"b":2 "c":3,"d":4}`, `{"a":1,"b":2,"c":3,"d":4}`, `-"b":2 "c":3,+"b":2,+"c":3,`},
		{`{"a": 1, "b": "x, "c": 3}`, `{"a": 1, "b": "x", "c": 3}`, `- "b": "x,+ "b": "x",`},
		{`{"a":1,"b":x,"c":3}` + "\n", "{\n  \"a\": 1,\n  \"b\": 2,\n  \"c\": 3\n}\n", `-"b":x,+"b":2,`},
		{"{\n    \"a\": 1,\n    \"b\": 2,\n}", "{\n    \"a\": 1,\n    \"b\": 2\n}", `-    "b": 2,+    "b": 2`},
		{"{\r\n\"a\": [1]\r\n\"b\": 2\r\n}", "{\r\n\"a\": [1],\r\n\"b\": 2\r\n}", `-"a": [1]+"a": [1],`},
		{"{\n  \"a\": 1,\n  \"b\": x\n}", `{"a":1,"b":2}`, `-  "b": x+  "b": 2`},
	} {
		var changes strings.Builder
		for _, line := range Diff([]byte(test.broken), []byte(test.repaired)) {
			if line.Sign != signNone {
				changes.WriteString(line.Sign + line.Text)
			}
		}

		require.Equal(t, test.want, changes.String(), test.broken)
	}
}

func TestDiffShowsTheChangeInALongLine(t *testing.T) {
	t.Parallel()
	long := strings.Repeat("ø", 5000)

	shown := Diff([]byte(long+"old!"+long), []byte(long+"new!"+long))

	require.Len(t, shown, 2)
	require.Regexp(t, `^\(9,800 bytes left out\) … ø+old!ø+ … \(`, shown[0].Text)
	require.Contains(t, shown[1].Text, "new!")
}

// At the limit of 16 MiB, the bound of this test is 128 MiB.
func TestDiffIsBounded(t *testing.T) { //nolint:paralleltest // Other tests would count as allocations.
	const size = 1 << 20
	nested := strings.Repeat("[", 4096) + strings.Repeat("]", 4096) + ","
	for name, test := range map[string]struct{ payload, last string }{
		"one long line": {`"` + strings.Repeat("x", size) + `1"`, `2"`},
		"short lines":   {strings.Repeat("\n", size) + "1", "2"},
		"all changed":   {"[" + strings.Repeat("1,", size/2) + "1]", "Only the first 300 lines of the diff are shown."},
		"deep nesting":  {"[" + strings.Repeat(nested, size/len(nested)) + "1]", "]"},
		"binary":        {"1" + strings.Repeat("\xff", size), "left out)"},
	} {
		before, after := []byte(test.payload), []byte(strings.ReplaceAll(test.payload, "1", "2"))
		var start, end runtime.MemStats
		runtime.ReadMemStats(&start)

		shown := Diff(before, after)

		runtime.ReadMemStats(&end)
		// json.Compact may allocate seven times each payload. A slice of all lines would need far more.
		require.Less(t, end.TotalAlloc-start.TotalAlloc, uint64(16*size), name)
		require.LessOrEqual(t, len(shown), maxDiffLines+1, name)
		require.True(t, strings.HasSuffix(shown[len(shown)-1].Text, test.last), name)
	}
}
