package kafkamessage_test

import (
	"testing"

	"github.com/IBM/sarama"
	"github.com/stretchr/testify/require"
)

// A group that has run with OffsetNewest has no offset for a partition that was quiet since then.
func TestSwitchFromOffsetNewest(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		hasOffset, runsCommand bool
		want                   []string
	}{
		"QuietPartitionGetsOldEvents": {want: []string{"a1", "a2", "a3"}},
		"CommandSkipsThem":            {runsCommand: true, want: []string{"a3"}},
		"CommandKeepsABacklog":        {hasOffset: true, runsCommand: true, want: []string{"a2", "a3"}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			topic := newTopic(t, 1)
			topic.publish("a1", "a2")
			if c.hasOffset {
				topic.commit(1, "")
			}

			if c.runsCommand {
				topic.resetToCurrent()
			}
			topic.publish("a3")

			require.Equal(t, c.want, take(t, len(c.want), topic.subscribe(topic.subscriber(4))))
		})
	}
}

// resetToCurrent commits what "kafka-consumer-groups.sh --reset-offsets --to-current" does. The tool itself would need Java.
func (t *topic) resetToCurrent() {
	t.Helper()
	offset := t.committed()
	if offset < 0 {
		client, err := sarama.NewClient(t.brokers, t.config)
		require.NoError(t, err)
		defer func() { require.NoError(t, client.Close()) }()
		offset, err = client.GetOffset(t.name, 0, sarama.OffsetNewest)
		require.NoError(t, err)
	}
	t.commit(offset, "")
}
