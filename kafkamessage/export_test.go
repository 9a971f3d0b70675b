package kafkamessage

import (
	"context"

	"github.com/IBM/sarama"
)

// CursorLoads reads partition 0 with the given memory, and returns the offsets that the cursor holds
// after each fetch.
func CursorLoads(ctx context.Context, client sarama.Client, topic string, memory int32) ([][]int64, error) {
	c, err := newCursor(client, topic, 0, memory)
	if err != nil {
		return nil, err
	}

	var loads [][]int64
	for {
		if err := c.fill(ctx); err != nil || len(c.records) == 0 {
			return loads, err
		}

		var offsets []int64
		for len(c.records) > 0 {
			offsets = append(offsets, c.take().Offset)
		}
		loads = append(loads, offsets)
	}
}
