package canonical_test

import (
	"bytes"
	"encoding/json"
	"fmt"
	"math/big"
	"math/rand/v2"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/core/canonical"
	"github.com/watermill-idempotency/idempotency/internal/testkit/ordertest"
)

// Stored fingerprints depend on each of these results.
var spellings = [][2]string{
	{"\ufeff {\r\n\t\"b\" : [ true, false, null, {}, [] ], \"a\": {\"d\":1, \"c\":2} }\n", `{"a":{"c":2,"d":1},"b":[true,false,null,{},[]]}`},
	{`{"\u0062": "\u00E9\/\u0022\\\n\uD83D\ude00", "a": " "}`, `{"a":" ","b":"é/\"\\\u000a😀"}`},
	{`["\uD800", "\udc00\ud800\u0041", "\ufffd"]`, `["\ud800","\udc00\ud800A","` + "\ufffd\"]"},
	{"[\"\xe4\", \"\xf6\"]", "[\"\xe4\",\"\xf6\"]"},
	{`{"b":2, "a":0, "b":1}`, `{"a":0,"b":2,"b":1}`},
	{`[1.0, 1E+2, -0.0, -12.50, 0.05, 125e-1, 1e9, 10000000000]`, `[1,100,0,-12.5,5e-2,12.5,1000000000,1e10]`},
	{`[450000000000000001, 1.00000000000000000001, 1e999999999]`, `[450000000000000001,1.00000000000000000001,1e999999999]`},
	{`{"traceparent":"1","tracestate":"2","specversion":"1.0"}`, `{"specversion":"1.0"}`},
	{`{"traceparent":"1","data":{"specversion":"1.0","traceparent":"2"}}`, `{"data":{"specversion":"1.0","traceparent":"2"},"traceparent":"1"}`},
}

var unreadable = []string{
	"", "\ufeff", "1.10", "text ", `{ "a":1`, `{ "a":1,}`, `{ "a" 1}`, `[ 1,]`, `[ ,1]`, `[1 2]`, `{} {}`, `{"a":1} {}`, `}`, `{ a:1}`, `[ 01]`, `[ 1.]`, `[ -]`, `[ 1e]`,
	`[ 1e9999999999]`, `[ "\x"]`, `[ "\u12zz"]`, "[ \"\n\"]", "[ \"long\tenough\"]", "[ ]\x00", `[ NaN]`,
}

func TestJSON(t *testing.T) {
	t.Parallel()
	for _, pair := range spellings {
		require.Equal(t, pair[1], string(canonical.JSON([]byte(pair[0]))))
	}
	for _, payload := range unreadable {
		require.Equal(t, payload, string(canonical.JSON([]byte(payload))))
	}
}

func TestJSONLimitsNesting(t *testing.T) {
	t.Parallel()
	for open, end := range map[string]string{"[": "]", `{"a":`: "}"} {
		for depth, isRead := range map[int]bool{100: true, 101: false, 1e6: false} {
			payload := []byte(strings.Repeat(open, depth) + " 1" + strings.Repeat(end, depth))
			require.Equal(t, isRead, len(canonical.JSON(payload)) < len(payload), depth)
		}
	}
}

func TestJSONLeavesOutPaths(t *testing.T) {
	t.Parallel()
	for _, pair := range [][2]string{
		{`{"\u0061t":{"x":1},"at":2,"att":3,"x":{"at":4}}`, `{"att":3,"x":{"at":4}}`},
		{`{"items":[{"seen":1,"n":1},{"seen":2},3],"seen":4}`, `{"items":[{"n":1},{},3],"seen":4}`},
		{`[{"items.seen":1,"items":2,"item":{"seen":3}}]`, `[{"item":{"seen":3},"items":2}]`},
		{`{"at":broken}`, `{"at":broken}`},
	} {
		require.Equal(t, pair[1], string(canonical.JSON([]byte(pair[0]), "at", "items.seen")))
	}
}

// The oracle is encoding/json: the result has the payload's value, and another spelling of that value has the same result.
func FuzzJSON(f *testing.F) {
	for _, pair := range spellings {
		f.Add([]byte(pair[0]))
	}
	for _, payload := range unreadable {
		f.Add([]byte(payload))
	}
	beyondOracle := regexp.MustCompile(`^[-\d]|\d[eE][+-]?\d{4}|(?s:[\[{].*){101}`)
	f.Fuzz(func(t *testing.T, payload []byte) {
		got, text := canonical.JSON(payload), canonical.TrimStart(payload)
		if !json.Valid(text) {
			require.Equal(t, payload, got)
			return
		}
		require.Equal(t, got, canonical.JSON(got))
		if beyondOracle.Match(text) || bytes.Contains(got, []byte("specversion")) {
			return
		}
		require.Equal(t, got, canonical.JSON(append([]byte(" "), text...)), "valid JSON must be read")
		require.Equal(t, exact(decode(t, text)), exact(decode(t, got)))

		again, err := json.MarshalIndent(decode(t, text), "", " ")
		require.NoError(t, err)
		// The oracle drops repeated members and replaces broken characters.
		if again = canonical.JSON(again); bytes.Count(again, []byte(":")) == bytes.Count(got, []byte(":")) && !bytes.Contains(again, []byte("\ufffd")) {
			require.Equal(t, string(again), string(got))
		}
	})
}

// Stored fingerprints and event IDs must stay the same, byte for byte.
// A payload also serves as a list of choices for valid JSON, because random bytes are rarely that.
func FuzzJSONIsAsReleased(f *testing.F) {
	for _, pair := range spellings {
		f.Add([]byte(pair[0]), "a b.c")
	}
	for _, payload := range unreadable {
		f.Add([]byte(payload), "")
	}
	random := rand.NewChaCha8([32]byte{})
	for i := range 20 {
		choices := make([]byte, 4000)
		_, _ = random.Read(choices)
		f.Add(choices, []string{"", "a created_at.a"}[i%2])
	}
	f.Fuzz(func(t *testing.T, payload []byte, paths string) {
		inputs := [][]byte{payload}
		for choices := bytes.NewBuffer(payload); choices.Len() > 0; {
			inputs = append(inputs, []byte(invent(choices, 0)))
		}
		for _, input := range inputs {
			want, before := string(released(input, strings.Fields(paths)...)), string(input)
			require.Equal(t, want, string(canonical.JSON(input, strings.Fields(paths)...)), before)
			borrowed, release := canonical.Borrow(input)
			require.Equal(t, string(released(input)), string(borrowed.Text), before)
			want = string(released(released(input), strings.Fields(paths)...))
			require.Equal(t, want, string(borrowed.Without(strings.Fields(paths)).Text), before)
			release()
			require.Equal(t, before, string(input))
		}
	})
}

// Large inputs take another path, which has to give the same result and reject the same mistakes.
func TestLargeJSONIsAsReleased(t *testing.T) {
	t.Parallel()
	source := rand.NewChaCha8([32]byte{1})
	choices := make([]byte, 100_000)
	_, _ = source.Read(choices)

	var members []string
	for buffer := bytes.NewBuffer(choices); buffer.Len() > 0; {
		name := []string{`a`, `\u0061`, `\n`, `!`, ``, `specversion`, `traceparent`}[len(members)%7]
		members = append(members, fmt.Sprintf(` "%s" : %s `, name, invent(buffer, 1)))
	}
	object := "{" + strings.Join(members, ",") + "}"
	padding := strings.Repeat(" ", 10_000)
	valid := `{"z":[` + object + `,{` + padding + `}],"specversion":1,"a":{"b":` + object + `},"tracestate":2}`
	require.Greater(t, len(valid), 256<<10)
	require.Less(t, len(released([]byte(valid))), len(valid))

	inputs := []string{
		valid, valid + "}", valid[:len(valid)-1] + ",}", valid[:len(valid)-1] + "]", valid[:len(valid)-1] + ` 1}`,
		strings.Repeat("[", 90) + valid + strings.Repeat("]", 90),
		strings.Repeat("[", 99) + valid + strings.Repeat("]", 99),
	}
	random := rand.New(source)
	for _, mistake := range `"\{}[]:,e` {
		i := random.IntN(len(valid))
		inputs = append(inputs, valid[:i]+string(mistake)+valid[i:])
	}
	for i, input := range inputs {
		want := released([]byte(input), "z.a", "a.b.!")
		require.True(t, bytes.Equal(want, canonical.JSON([]byte(input), "z.a", "a.b.!")), "input %d", i)
	}
}

// The answer decides which fingerprint is stored, so the quick search must agree with the plain one.
func FuzzMayBeCloudEvent(f *testing.F) {
	for _, payload := range []string{"", `{"version":1,"specversion":"1.0"}`, `"specversions"`, `"myspecversion"`, `"specversion"`, `"specversion`} {
		f.Add([]byte(payload))
	}
	f.Fuzz(func(t *testing.T, payload []byte) {
		require.Equal(t, bytes.Contains(payload, []byte(`"specversion"`)), canonical.MayBeCloudEvent(payload))
	})
}

// invent returns valid JSON with similar names, and with numbers in many spellings.
func invent(choices *bytes.Buffer, depth int) string {
	pick := func(options ...string) string {
		choice, _ := choices.ReadByte()
		return options[int(choice)%len(options)]
	}
	space := func() string { return pick("", "", "", " ", "\r\n\t") }
	text := func() string {
		return `"` + pick("", "a", `\u0061`, "created_", "specversion", "traceparent", "1234567") +
			pick("", "", "", "at", "by", " ", "!", "#", "é", `\n`, `\"`, `\\`, `\/`, `\ud83d`, `\ud83d\ude00`, "\xa2\xdc") + `"`
	}
	kind := pick("null", "true", "text", "number", "number", "[]", "{}", "{}")
	switch {
	case kind == "text":
		return text()
	case kind == "number":
		return pick("", "-") + pick("0", "7", "120", "100000000", "1000000000", "10000000000", "12345678901") +
			pick("", "", ".0", ".5", ".05", ".50") + pick("", "", "", "e0", "E+2", "e-3")
	case len(kind) > 2 || depth > 3:
		return kind
	}
	var parts []string
	for range pick("", "1", "12", "123", "12345", "12345678901234567890") {
		name := ""
		if kind == "{}" {
			name = space() + text() + space() + ":"
		}
		parts = append(parts, name+space()+invent(choices, depth+1)+space())
	}
	return kind[:1] + strings.Join(parts, ",") + space() + kind[1:]
}

// How long does the canonical form take, relative to the code of commit b38fb6c?
func BenchmarkJSON(b *testing.B) {
	for _, size := range []int{0, 1 << 10, 8 << 10} {
		payload := ordertest.JSON(1, size)
		b.Run(fmt.Sprint("bytes=", len(payload)), func(b *testing.B) {
			var took [2]time.Duration
			for b.Loop() {
				for i, rewrite := range []func([]byte, ...string) []byte{canonical.JSON, released} {
					began := time.Now()
					for range 100 {
						rewrite(payload)
					}
					took[i] += time.Since(began)
				}
			}
			b.ReportMetric(float64(took[0])/float64(100*b.N), "ns/op")
			b.ReportMetric(float64(took[0])/float64(took[1]), "now/released")
		})
	}
}

func decode(t *testing.T, text []byte) (value any) {
	t.Helper()
	decoder := json.NewDecoder(bytes.NewReader(text))
	decoder.UseNumber()
	require.NoError(t, decoder.Decode(&value))
	return value
}

// exact turns numbers into fractions. It drops members with broken names, which the oracle cannot keep apart.
func exact(value any) any {
	switch value := value.(type) {
	case json.Number:
		fraction, _ := new(big.Rat).SetString(value.String())
		return json.Number(fraction.String())
	case []any:
		for i := range value {
			value[i] = exact(value[i])
		}
	case map[string]any:
		for name := range value {
			if value[name] = exact(value[name]); strings.Contains(name, "\ufffd") {
				delete(value, name)
			}
		}
	}
	return value
}
