package kafkamessage

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
)

// member is a member of the consumer group, with its connections. It keeps its partitions for a session, which ends with the next
// rebalance.
type member struct {
	*subscription
	group  sarama.ConsumerGroup
	client sarama.Client

	// These belong to the current session.
	endSession context.CancelFunc
	// checkpoints has an entry for each partition.
	checkpoints map[int32]*checkpoint
	// expelled is closed if Kafka gave the partitions away before the session ended.
	expelled chan struct{}
}

func (s *subscription) connect() (*member, error) {
	config := *s.config.OverwriteSaramaConfig
	config.Consumer.Group.InstanceId = s.seat.instanceID(config.Consumer.Group.InstanceId)
	client, err := sarama.NewClient(s.config.Brokers, &config)
	if err != nil {
		return nil, err
	}
	group, err := sarama.NewConsumerGroupFromClient(s.config.ConsumerGroup, client)
	if err != nil {
		return nil, errors.Join(err, client.Close())
	}
	return &member{subscription: s, group: group, client: client}, nil
}

// consume runs one session after the other, until the subscription ends or a session cannot begin. Then the member leaves the
// group.
func (m *member) consume() error {
	var logging sync.WaitGroup
	logging.Go(func() {
		for err := range m.group.Errors() {
			m.report(err)
		}
	})
	defer func() {
		if err := errors.Join(m.group.Close(), m.client.Close()); err != nil && m.leaveErrors.admit(err) {
			m.logger.Info("kafkamessage: cannot leave the group; Kafka expels the consumer later", watermill.LogFields{"err": err.Error()})
		}
		logging.Wait()
	}()

	var handler sarama.ConsumerGroupHandler = m
	if m.config.Tracer != nil {
		handler = m.config.Tracer.WrapConsumerGroupHandler(m)
	}
	for m.ctx.Err() == nil {
		began := time.Now()
		session, end := context.WithCancel(m.ctx)
		m.endSession = end
		err := m.group.Consume(session, []string{m.topic}, handler)
		end()
		if err != nil {
			return err
		}
		// A partition that cannot be read ends each session at once.
		sleep(m.ctx, m.config.ReconnectRetrySleep-time.Since(began))
	}
	return nil
}

func (m *member) report(err error) {
	text := "kafkamessage: the Kafka client reports an error"
	if errors.Is(err, sarama.ErrOffsetMetadataTooLarge) {
		m.metadataRefused.Store(true)
		text = "kafkamessage: committing offsets without metadata, so dead letters may be redelivered; set offset.metadata.max.bytes to 4096"
	}
	if m.clientErrors.admit(err) {
		m.logger.Error(text, err, nil)
	}
}

// Setup implements [sarama.ConsumerGroupHandler]. It begins a session.
func (m *member) Setup(session sarama.ConsumerGroupSession) error {
	for topic, partitions := range session.Claims() {
		if topic != m.topic && len(partitions) > 0 {
			return fmt.Errorf("the group assigned partitions of topic %q; check its strategy and give each instance its own InstanceId", topic)
		}
	}
	if err := m.loadCheckpoints(session); err != nil {
		return fmt.Errorf("read the group's offsets: %w", err)
	}
	m.logRecovery()
	expelled := make(chan struct{})
	m.expelled = expelled
	m.handlers.Go(func() {
		<-session.Context().Done()
		if m.ctx.Err() == nil && m.isExpelled(session) {
			m.logger.Error("kafkamessage: Kafka expelled this consumer, which sent no heartbeat for too long; its handlers are cancelled", nil, nil)
			close(expelled)
		}
	})
	return nil
}

// isExpelled asks Kafka, because Sarama does not say why a session has ended.
func (m *member) isExpelled(session sarama.ConsumerGroupSession) bool {
	coordinator, err := m.client.Coordinator(m.config.ConsumerGroup)
	if err != nil {
		return false
	}
	response, err := coordinator.Heartbeat(&sarama.HeartbeatRequest{
		GroupId: m.config.ConsumerGroup, MemberId: session.MemberID(), GenerationId: session.GenerationID(),
	})
	return err == nil && (errors.Is(response.Err, sarama.ErrUnknownMemberId) || errors.Is(response.Err, sarama.ErrFencedInstancedId))
}

// Cleanup implements [sarama.ConsumerGroupHandler].
func (*member) Cleanup(sarama.ConsumerGroupSession) error { return nil }
