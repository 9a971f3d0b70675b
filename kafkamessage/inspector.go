package kafkamessage

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/IBM/sarama"

	"github.com/watermill-idempotency/idempotency/internal/wait"
)

const (
	// coordinatorTimeout is how long a starting handler waits for its group's coordinator. A new or
	// restarted broker needs a while to load the offsets.
	coordinatorTimeout = time.Minute

	coordinatorRetryInterval = 500 * time.Millisecond
)

// inspector answers the middleware's questions about one topic. It connects on first use, since a
// handler that's resumed has none.
type inspector struct {
	brokers []string
	config  *sarama.Config
	topic   string

	client sarama.Client
}

// isReadBy reports whether a consumer group has an offset for the topic, or a member that reads it.
func (i *inspector) isReadBy(ctx context.Context, group string) (bool, error) {
	if err := i.connect(); err != nil {
		return false, err
	}

	ctx, cancel := context.WithTimeout(ctx, coordinatorTimeout)
	defer cancel()

	for {
		isRead, err := i.askCoordinator(group)
		isStarting := errors.Is(err, sarama.ErrConsumerCoordinatorNotAvailable) ||
			errors.Is(err, sarama.ErrNotCoordinatorForConsumer) || errors.Is(err, sarama.ErrOffsetsLoadInProgress)
		if !isStarting || !wait.Sleep(ctx, coordinatorRetryInterval) {
			return isRead, err
		}
	}
}

func (i *inspector) askCoordinator(group string) (bool, error) {
	// Closing the admin would only close the client.
	admin, err := sarama.NewClusterAdminFromClient(i.client)
	if err != nil {
		return false, err
	}

	// A member commits its offsets when it leaves, so ask about the members first.
	groups, err := admin.DescribeConsumerGroups([]string{group})
	if err != nil {
		return false, err
	}
	if slices.ContainsFunc(groups, i.hasMember) {
		return true, nil
	}

	offsets, err := admin.ListConsumerGroupOffsets(group, nil)
	if err != nil {
		return false, err
	}
	for _, partition := range offsets.Blocks[i.topic] {
		if partition.Offset >= 0 {
			return true, nil
		}
	}
	return false, nil
}

// hasMember reports whether one of a group's members is known to read the topic.
func (i *inspector) hasMember(group *sarama.GroupDescription) bool {
	for _, member := range group.Members {
		metadata, err := member.GetMemberMetadata()
		if err == nil && metadata != nil && slices.Contains(metadata.Topics, i.topic) {
			return true
		}
	}
	return false
}

// hasEventsBefore reports whether any partition starts with an event from before t.
func (i *inspector) hasEventsBefore(t time.Time) (bool, error) {
	if err := i.connect(); err != nil {
		return false, err
	}

	partitions, err := i.client.Partitions(i.topic)
	if errors.Is(err, sarama.ErrUnknownTopicOrPartition) {
		return false, nil
	}
	if err != nil {
		return false, err
	}

	for _, partition := range partitions {
		// Both are -1 if there's no such event. OffsetOldest won't do, since compaction may have
		// deleted the event at that offset.
		first, firstErr := i.client.GetOffset(i.topic, partition, 0)
		recent, recentErr := i.client.GetOffset(i.topic, partition, max(t.UnixMilli(), 0))
		if err := errors.Join(firstErr, recentErr); err != nil {
			return false, err
		}
		if first != recent {
			return true, nil
		}
	}
	return false, nil
}

func (i *inspector) connect() error {
	if i.client != nil {
		return nil
	}

	// Sarama writes defaults to the config, which the handlers' subscribers share.
	config := *i.config
	client, err := sarama.NewClient(i.brokers, &config)
	i.client = client
	return err
}

func (i *inspector) close() {
	if i.client != nil {
		_ = i.client.Close()
	}
}
