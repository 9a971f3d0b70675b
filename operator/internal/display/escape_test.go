package display

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestDisplayedIDCanBePastedBack(t *testing.T) {
	t.Parallel()

	tests := []struct {
		name      string
		id        string
		displayed string
	}{
		{name: "line break", id: "paid\n1", displayed: `paid\u000a1`},
		{name: "last four-digit code point", id: "paid\uffff1", displayed: `paid\uffff1`},
		{name: "five-digit code point", id: "paid\U000e0001", displayed: `paid\U000e0001`},
		{name: "same digits as two characters", id: "paid\ue0001", displayed: `paid\ue0001`},
		{name: "six-digit code point", id: "paid\U0010ffff1", displayed: `paid\U0010ffff1`},
		{name: "visible emoji", id: "paid📦", displayed: "paid📦"},
	}
	for _, test := range tests {
		t.Run(test.name, func(t *testing.T) {
			t.Parallel()

			displayed := Line(test.id)

			require.Equal(t, test.id, Unescape(displayed))
			require.Equal(t, test.displayed, displayed)
		})
	}
}

func TestUnescapeKeepsSequencesThatAreNeverDisplayed(t *testing.T) {
	t.Parallel()

	for _, text := range []string{`\u0041`, `\ud800`, `\U0000000a`, `\U0001f4e6`, `\U00110000`, `\Uffffffff`} {
		require.Equal(t, text, Unescape(text))
	}
}

func TestHeadersShowTheLinesOfAValue(t *testing.T) {
	t.Parallel()

	shown := Headers(map[string]string{"id": "O-1\n", "reason": "panic\nid: O-2"})

	require.Equal(t, "id: O-1\\u000a\nreason: panic\n    id: O-2", string(shown))
}
