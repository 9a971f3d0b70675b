package idempotencytest

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestCounterValuesAreComparedAsNumbers(t *testing.T) {
	t.Parallel()

	for _, otherRows := range []string{"", encodedNull + "\n"} {
		before := snapshot{"invoice": {columns: []string{"number"}, rows: "7\n8\n" + otherRows}}
		after := snapshot{"invoice": {columns: []string{"number"}, rows: "9\n10\n" + otherRows}}

		step := ignoreList{}.findCounterStep(before, after)

		require.NotNil(t, step)
		require.EqualValues(t, 8, step.from)
		require.EqualValues(t, 10, step.to)
	}
}
