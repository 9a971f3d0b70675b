package contract

import (
	"context"
	"iter"

	"github.com/ThreeDotsLabs/watermill/message"
)

// History lists a topic's events, oldest first. Package replay documents it.
type History = func(ctx context.Context, topic string) iter.Seq2[*message.Message, error]

// These keys connect package replay to kafkamessage.
type (
	// ReplayKey finds a [ReplayFunc] in the context passed to Subscribe. The subscriber must then
	// return that function's channel instead of joining a consumer group, and package parking must
	// pass the channel on as it is.
	ReplayKey struct{}

	// WholeTopicKey has a value in the context passed to a [History] that has to fail if the topic
	// has deleted its oldest records. Such a History also sets [WaitingKey].
	WholeTopicKey struct{}

	// WaitingKey finds a bool in the context of a message from a [History]. It's true if the
	// handler's consumer group has yet to pass the record, and missing if that isn't known.
	WaitingKey struct{}
)

// ReplayFunc takes a subscriber's history, and returns the channel for its subscription. The
// channel is closed when the subscription's context is canceled.
type ReplayFunc = func(history History) <-chan *message.Message
