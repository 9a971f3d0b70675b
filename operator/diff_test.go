package operator

import (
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
		old, edited := strings.Split(before, ""), strings.Split(after, "")
		balance, changes := make(map[string]int), 0
		for _, line := range old {
			balance[escape(line)]++
		}
		for _, line := range edited {
			balance[escape(line)]--
		}

		for _, line := range diff(old, edited) {
			n := map[string]int{"-": -1, "+": 1}[line.Sign]
			balance[line.Text] += n
			changes += n * n
		}

		require.Equal(t, before == after, changes == 0)
		for text, n := range balance {
			require.Zero(t, n, text)
		}
	})
}
