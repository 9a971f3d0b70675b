package outbox

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/outbox/internal/dialect"
)

func TestChunksCountMessagesAndBytes(t *testing.T) {
	t.Parallel()
	const half = maxInsertBytes / 2
	for _, test := range []struct{ sizes, want []int }{
		{nil, nil},
		{make([]int, 21), []int{10, 10, 1}},
		{[]int{half, half, 1, half, half}, []int{2, 2, 1}},
		{[]int{3 * half, 1, 1, 3 * half}, []int{1, 2, 1}},
	} {
		var got []int
		chunks := chunkWriter{insert: func(chunk []dialect.EncodedMessage) error {
			got = append(got, len(chunk))
			return nil
		}}

		for _, size := range test.sizes {
			require.NoError(t, chunks.add(dialect.EncodedMessage{Envelope: make([]byte, size)}))
		}
		require.NoError(t, chunks.flush())

		require.Equal(t, test.want, got, test.sizes)
	}
}
