package delays_test

import (
	"database/sql"
	"maps"
	"testing"
	"testing/synctest"
	"time"

	watermillsql "github.com/ThreeDotsLabs/watermill-sql/v3/pkg/sql"
	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/core/compat"
	"github.com/watermill-idempotency/idempotency/internal/delays"
)

func TestDueTimes(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		// The simulated clock starts at this time.
		const now = "2000-01-01T00:00:00Z"

		for d, want := range map[delays.Delay]struct {
			wait              time.Duration
			isOver, isInvalid bool
		}{
			{}: {isOver: true},
			{Until: "1999-12-31T23:59:59Z", For: "1h"}: {isOver: true},
			{Until: now, For: "0s"}:                    {isOver: true},
			{Until: now, For: "-1ms"}:                  {isOver: true},
			{Until: now, For: "1ms"}:                   {wait: time.Second, isOver: true},
			{Until: now, For: "soon"}:                  {wait: time.Second, isOver: true},
			{Until: now}:                               {wait: time.Second, isOver: true},
			{Until: "2000-01-01T00:00:05Z", For: "0s"}: {wait: 6 * time.Second},
			{Until: "2000-01-01T00:00:05.9Z"}:          {wait: 6 * time.Second},
			{Until: "1999-12-31T15:00:05-09:00"}:       {wait: 6 * time.Second},
			{For: "0s"}:                                {isInvalid: true},
			{Until: "tomorrow", For: "0s"}:             {isInvalid: true},
			{Until: "9999-01-01T00:00:00Z"}:            {isInvalid: true},
		} {
			dueAt, err := d.DueAt()

			require.Equal(t, want.isInvalid, err != nil, d)
			require.Equal(t, want.wait == 0, dueAt.IsZero(), d)
			require.Equal(t, want.wait, max(time.Until(dueAt), 0), d)
			require.Equal(t, want.isOver, d.IsOver(), d)
			require.Equal(t, want.isInvalid || want.wait > 0, d.IsPending(), d)
		}
	})
}

func TestBrokerGetsTheDelayThatWasServed(t *testing.T) {
	t.Parallel()
	plain := message.NewMessage("1", nil)
	require.Empty(t, delays.ForBroker(plain, true).Metadata)

	msg := message.NewMessageWithContext(delay.WithContext(t.Context(), delay.For(time.Hour)), "2", nil)
	delay.Message(msg, delay.For(-time.Hour))
	original := maps.Clone(msg.Metadata)

	require.Equal(t, compat.DelayMetadata(msg.Context()), delays.ForBroker(msg, true).Metadata)
	require.Empty(t, delays.ForBroker(msg, false).Metadata)
	require.Equal(t, msg.Context(), delays.ForBroker(msg, false).Context())
	require.Equal(t, original, msg.Metadata)

	// PoisonQueue records an empty name if other middleware has replaced the context.
	msg.Metadata.Set("handler_poisoned", "")
	require.Contains(t, delays.ForBroker(msg, false).Metadata, delay.DelayedForKey)
}

type (
	decorator struct{ message.Publisher }

	pair struct {
		message.Publisher
		Second message.Publisher
	}

	byTopic struct {
		message.Publisher
		Others map[string]message.Publisher
	}

	declaring struct {
		message.Publisher
		Support delays.Support
	}

	// DefaultQueueSchema is a user's adapter, whose name says nothing about what it does.
	DefaultQueueSchema struct{ watermillsql.SchemaAdapter }
)

// custom is a publisher that the library knows nothing about.
type custom struct{}

func (custom) Publish(string, ...*message.Message) error { return nil }
func (custom) Close() error                              { return nil }

func TestPublishersAreRecognizedBehindDecorators(t *testing.T) {
	t.Parallel()
	channel := &gochannel.GoChannel{}
	withSchema := func(schema watermillsql.SchemaAdapter) message.Publisher {
		publisher, err := watermillsql.NewPublisher(&sql.DB{}, watermillsql.PublisherConfig{SchemaAdapter: schema}, nil)
		require.NoError(t, err)
		return publisher
	}
	strict, err := delay.NewPublisher(channel, delay.PublisherConfig{})
	require.NoError(t, err)
	cycle := &decorator{}
	cycle.Publisher = cycle

	for name, test := range map[string]struct {
		publisher   message.Publisher
		support     delays.Support
		readsDelays bool
	}{
		"nil":                 {nil, delays.Unknown, true},
		"cycle":               {cycle, delays.Unknown, true},
		"GoChannel":           {channel, delays.Ignored, false},
		"delay publisher":     {strict, delays.Ignored, true},
		"default schema":      {withSchema(&watermillsql.DefaultMySQLSchema{}), delays.Ignored, false},
		"user's schema":       {withSchema(DefaultQueueSchema{}), delays.Unknown, true},
		"user's publisher":    {custom{}, delays.Unknown, true},
		"two known":           {pair{channel, channel}, delays.Unknown, false},
		"known and unknown":   {pair{channel, custom{}}, delays.Unknown, true},
		"known and hidden":    {byTopic{Publisher: channel}, delays.Unknown, true},
		"outbox":              {declaring{channel, delays.Unknown}, delays.Unknown, false},
		"outbox that refuses": {declaring{custom{}, delays.Ignored}, delays.Ignored, true},
		"outbox with delays":  {declaring{channel, delays.Honored}, delays.Honored, false},
	} {
		decorated := &decorator{decorator{test.publisher}}
		require.Equal(t, test.readsDelays, compat.ReadsDelays(test.publisher), name)
		require.Equal(t, test.readsDelays, compat.ReadsDelays(decorated), name)
		require.Equal(t, test.support, delays.SupportOf(test.publisher), name)

		// Only an outbox can still say what happens behind the user's decorator.
		if _, isOutbox := test.publisher.(declaring); !isOutbox {
			test.support = delays.Unknown
		}
		require.Equal(t, test.support, delays.SupportOf(decorated), name)
	}
}
