package scratch

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestCounterValuesAreComparedAsNumbers(t *testing.T) {
	t.Parallel()

	for _, otherRows := range []string{"", encodedNull + "\n"} {
		before := Snapshot{"invoice": {columns: []string{"number"}, Rows: "7\n8\n" + otherRows}}
		after := Snapshot{"invoice": {columns: []string{"number"}, Rows: "9\n10\n" + otherRows}}

		step := IgnoreList{}.FindCounterStep(before, after)

		require.NotNil(t, step)
		require.EqualValues(t, 8, step.From)
		require.EqualValues(t, 10, step.To)
	}
}
