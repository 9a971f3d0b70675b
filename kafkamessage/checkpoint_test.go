package kafkamessage

import (
	"math"
	"math/rand/v2"
	"strconv"
	"testing"
	"testing/synctest"
	"time"

	"github.com/IBM/sarama"
	"github.com/stretchr/testify/require"
)

// Each session leaves random events unfinished, and the offsets have gaps as in a compacted topic.
func TestSessionsFinishEachEventOnceAndInOrder(t *testing.T) {
	t.Parallel()
	for _, gap := range []int64{1, 3, 1000} {
		const events, keys = 200, 7
		random, saved := rand.New(rand.NewPCG(1, 0)), &checkpoint{}
		finished := make(map[int64]bool)
		for sessions := 0; saved.offset <= (events-1)*gap; sessions++ {
			require.Less(t, sessions, events)
			synctest.Test(t, func(t *testing.T) {
				first := (saved.offset + gap - 1) / gap
				f, end := resume(t, keys, nil, saved)
				for i := first; i < events; i++ {
					f.publish(i*gap, strconv.FormatInt(i%keys, 10))
				}
				time.AfterFunc(time.Second, end)
				for {
					select {
					case msg := <-f.messages:
						i := offsetOf(msg) / gap
						require.False(t, finished[i+keys], "event %d returns after a later one", i)
						require.False(t, finished[i] && events*gap < maxSpan, "event %d returns", i)
						if random.IntN(10) > 0 {
							finished[i] = true
							msg.Ack()
						}
					case err := <-f.returned:
						require.NoError(t, err)
						saved = parseCheckpoint(f.marked, f.metadata)
						return
					}
				}
			})
		}
		require.Len(t, finished, events)
	}
}

func TestTheFormatOfCheckpoints(t *testing.T) {
	t.Parallel()
	const stored = "kafkamessage1 cluster topic 7 Ag"
	require.True(t, parseCheckpoint(7, stored).isFinished(8))
	require.Equal(t, stored, parseCheckpoint(7, stored).metadata())
	require.False(t, parseCheckpoint(3, stored).isFinished(4), "a tool has moved the offset")

	largest := checkpoint{topic: topicIdentity{sarama.Uuid{}.String(), sarama.Uuid{}.String()}, offset: math.MaxInt64 - maxSpan}
	largest.finish(math.MaxInt64 - 1)
	require.Less(t, len(largest.metadata()), 4096)
}

func TestOffsetsAreCommittedIfKafkaRefusesMetadata(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f, end := consume(t, 4, nil)
		f.publish(0, "a")
		(<-f.messages).Ack()
		synctest.Wait()

		f.member.handleClientError(&sarama.ConsumerError{Err: sarama.ErrOffsetMetadataTooLarge})
		time.AfterFunc(time.Minute, end)

		require.NoError(t, <-f.returned)
		require.Equal(t, int64(1), f.marked)
		require.Empty(t, f.metadata)
	})
}
