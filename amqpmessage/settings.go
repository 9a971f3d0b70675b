package amqpmessage

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
)

func logSubscriberSettings(config amqp.Config, logger watermill.LoggerAdapter) {
	ignore := func(isSet bool, setting, instead string) {
		if isSet {
			logger.Info("ParallelByKey ignores "+setting+"; "+instead, nil)
		}
	}
	qos := config.Consume.Qos
	ignore(qos.PrefetchCount > 1 || qos.PrefetchSize != 0 || qos.Global, "Consume.Qos", "it fetches 4 times as many messages as it handles at once")
	ignore(config.Consume.NoWait, "Consume.NoWait", "it waits for RabbitMQ's answer")
	ignore(config.Connection.Reconnect != nil, "Connection.Reconnect", "it tries to connect each second")
	ignore(hasRecovery(config), "Connection.AmqpConfig.Recovery", "it tries to connect each second")
	if config.Consume.NoRequeueOnNack && !hasDeadLetterExchange(config) {
		logger.Error("Consume.NoRequeueOnNack deletes failed messages, unless a policy gives the queue a dead-letter exchange",
			errors.New("the queue has no x-dead-letter-exchange; add one or turn the setting off"), nil)
	}
	// A number or a time names a fixed place in the stream. The other offsets count from the moment of each subscription.
	offset := config.Consume.Arguments["x-stream-offset"]
	if name, isName := offset.(string); isName && name != "first" || offset == nil && config.Queue.Arguments["x-queue-type"] == "stream" {
		logger.Error("The stream skips events after each restart or lost connection",
			errors.New(`RabbitMQ keeps no position for its reader; set x-stream-offset in Consume.Arguments to "first"`), nil)
	}
	queue, drops := config.Queue, !hasDeadLetterExchange(config)
	overflows := drops && !strings.HasPrefix(text(queue.Arguments["x-overflow"]), "reject-publish")
	for setting, deletes := range map[string]bool{
		"Queue.Durable=false": !queue.Durable, "Queue.AutoDelete": queue.AutoDelete, "Queue.Exclusive": queue.Exclusive,
		"x-expires": queue.Arguments["x-expires"] != nil, "x-message-ttl": drops && queue.Arguments["x-message-ttl"] != nil,
		"x-max-length": overflows && queue.Arguments["x-max-length"] != nil, "x-max-length-bytes": overflows && queue.Arguments["x-max-length-bytes"] != nil,
	} {
		// This is not an error, because some queues are meant to be temporary.
		if deletes {
			logger.Info("RabbitMQ can delete messages of this queue before they are processed", watermill.LogFields{"setting": setting})
		}
	}
}

func logPublisherSettings(config amqp.Config, logger watermill.LoggerAdapter) {
	if logger == nil {
		logger = watermill.NewSlogLoggerWithLevelMapping(nil, map[slog.Level]slog.Level{slog.LevelInfo: slog.LevelWarn})
	}
	ignore := func(isSet bool, setting, instead string) {
		if isSet {
			logger.Info("amqpmessage: NewPublisher ignores a setting", watermill.LogFields{"setting": setting, "instead": instead})
		}
	}
	ignore(config.Publish.Transactional, "Publish.Transactional", "RabbitMQ confirms each message on its own")
	ignore(config.Publish.Immediate, "Publish.Immediate", "messages wait in their queues")
	ignore(config.Connection.Reconnect != nil, "Connection.Reconnect", "each Publish connects if necessary")
	ignore(hasRecovery(config), "Connection.AmqpConfig.Recovery", "each Publish connects if necessary")
}

func hasRecovery(config amqp.Config) bool {
	return config.Connection.AmqpConfig != nil && config.Connection.AmqpConfig.Recovery != nil
}

func hasDeadLetterExchange(config amqp.Config) bool {
	return config.Queue.Arguments["x-dead-letter-exchange"] != nil
}

// checkBinding logs settings that were copied from version 3 of watermill-amqp. That version makes the binding's key from the
// topic, and version 2 from the queue's name.
func (s *subscription) checkBinding(ctx context.Context) {
	_, isDefault := s.config.TopologyBuilder.(*amqp.DefaultTopologyBuilder)
	kind := s.config.Exchange.Type
	if !isDefault || kind != "topic" && kind != "direct" || s.config.Exchange.GenerateName(s.topic) == "" {
		return
	}
	if key := s.config.QueueBind.GenerateRoutingKey(s.queue); key == s.queue && key != s.topic {
		noteMistake(ctx, wrongBinding)
		s.logger.Error("The queue may get no messages of its topic",
			fmt.Errorf("it is bound with its own name %q; use package amqpv3 for settings of watermill-amqp 3", key), s.fields)
	}
}

type address struct{ uri, vhost, queue string }

// readers counts the subscriptions of this process, because services often make a subscriber for each handler.
var readers = struct {
	sync.Mutex
	of map[address]int
}{of: map[address]int{}}

// register logs an error if the subscription competes with another one. The readers of a stream do not compete.
func (s *subscription) register(ctx context.Context) (leave func()) {
	queue := address{uri: s.config.Connection.AmqpURI, queue: s.queue}
	if config := s.config.Connection.AmqpConfig; config != nil {
		queue.vhost = config.Vhost
	}
	readers.Lock()
	defer readers.Unlock()
	if readers.of[queue]++; readers.of[queue] > 1 && s.queue != "" && s.config.Queue.Arguments["x-queue-type"] != "stream" {
		noteMistake(ctx, sharedQueue)
		if ctx.Value(competesKey{}) == nil {
			s.logger.Error("Two handlers read one queue, so each gets only a part of its messages",
				errors.New("the queue is subscribed twice; give each handler its own queue, as with amqp.NewDurablePubSubConfig"), s.fields)
		}
	}
	return func() {
		readers.Lock()
		defer readers.Unlock()
		if readers.of[queue]--; readers.of[queue] == 0 {
			delete(readers.of, queue)
		}
	}
}

// These are labels of the metric idempotency_wiring_mistake. Users match them in their alerts, so they never change.
const (
	wrongBinding = "The queue may get no messages of its topic"
	sharedQueue  = "Two handlers read one queue, so each gets only a part of its messages"
)

// noteMistake passes the label of a mistake in the wiring to the middleware's metrics. ctx is the context of Subscribe.
func noteMistake(ctx context.Context, label string) {
	if note, ok := ctx.Value(mistakeKey{}).(mistakeFunc); ok {
		note(label)
	}
}
