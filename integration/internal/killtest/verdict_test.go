package killtest

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestJudgeFindsEachFault(t *testing.T) {
	t.Parallel()
	a1, a2, b1 := effect{"a", 1}, effect{"a", 2}, effect{"b", 1}

	require.Zero(t, judge(3, []effect{a1, a2, b1}))
	require.Equal(t, verdict{lost: 1}, judge(3, []effect{a1, b1}))
	require.Equal(t, verdict{lost: -1}, judge(2, []effect{a1, a2, b1}))
	require.Equal(t, verdict{doubled: 1}, judge(3, []effect{a1, a1, a2, b1}))
	require.Equal(t, verdict{lost: 1, doubled: 1}, judge(3, []effect{a1, b1, b1}))
	require.Equal(t, verdict{outOfOrder: 1}, judge(3, []effect{a2, b1, a1}))
}
