package idempotency_test

import (
	"slices"
	"testing"
	"testing/synctest"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
)

func TestTypeHeadersAreCompared(t *testing.T) {
	t.Parallel()
	for _, header := range []string{
		"event_type", "eventType", "X-Event-Type", "type", "__TypeId__", "NServiceBus.EnclosedMessageTypes",
		"MT-MessageType", "message-type", "event.name", "rbs2-msg-type",
	} {
		inBubble(t, header, func(t *testing.T) {
			for _, payload := range []string{"text", `{"a": 1}`, `{"a":1,"sent_at":2}`} {
				b := setup(t, subscriber, idempotency.WithIgnoredFields("sent_at"))

				require.NoError(t, b.handle(content(payload, header, "Placed")))
				require.ErrorIs(t, b.handle(content(payload, header, "Canceled")), idempotency.ErrConflict)
				require.ErrorIs(t, b.handle(content("other", header, "Placed")), idempotency.ErrConflict)
				require.NoError(t, b.handle(content(payload, header, "Placed")))

				require.Len(t, b.store.Effects(), 1)
			}
		})
	}
}

func TestOnlySharedTypeHeadersAreCompared(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		one, other []string
		wantErr    error
	}{
		"lost":              {[]string{"type", "Placed"}, nil, nil},
		"emptied":           {[]string{"type", "Placed"}, []string{"type", ""}, nil},
		"one of two lost":   {[]string{"type", "placed", "__TypeId__", "shop.Placed"}, []string{"__TypeId__", "shop.Placed"}, nil},
		"replaced":          {[]string{"type", "placed"}, []string{"__TypeId__", "shop.Placed"}, nil},
		"no type":           {[]string{"content_type", "a"}, []string{"content_type", "b"}, nil},
		"another spelling":  {[]string{"event_type", "Placed"}, []string{"Event-Type", "Canceled"}, idempotency.ErrConflict},
		"beside a constant": {[]string{"type", "event", "__TypeId__", "A"}, []string{"type", "event", "__TypeId__", "B"}, idempotency.ErrConflict},
	} {
		inBubble(t, name, func(t *testing.T) {
			for _, order := range [][2][]string{{test.one, test.other}, {test.other, test.one}} {
				b := setup(t, subscriber)

				require.NoError(t, b.handle(content("{}", order[0]...)))
				require.ErrorIs(t, b.handle(content("{}", order[1]...)), test.wantErr)
			}
		})
	}
}

// Releases without tags split a fingerprint into pieces of 24 bytes, and look for the digest in them.
func TestTypeHeadersLeaveTheDigestsAlone(t *testing.T) {
	t.Parallel()
	stored := func(metadata ...string) []byte {
		b := setup(t, subscriber, idempotency.WithIgnoredFields("b"))
		require.NoError(t, b.handle(content(`{"a":1,"b":2}`, metadata...)))
		record, err := b.store.Lookup(t.Context(), b.observed()[0].Key)
		require.NoError(t, err)
		return record.Fingerprint
	}
	digests := slices.Concat([]byte{3}, digestOf(`{"a":1,"b":2}`)[8:], digestOf(`{"a":1}`)[8:])

	require.Equal(t, slices.Concat(digests, []byte{2, 0xca, 0x97, 0x81, 0x12}), stored("type", "a"))
	require.Len(t, stored("type", "a", "event_type", "b", "event_name", "c", "__TypeId__", "d"), 64)
}

func TestTypeHeadersAreComparedInABatch(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		b := setupBatching(t)
		msgs := []*message.Message{order("a"), order("a")}
		msgs[0].Metadata.Set("type", "Placed")
		msgs[1].Metadata.Set("type", "Canceled")

		b.together(msgs...)

		require.Equal(t, "ack nack", replies(msgs))
	})
}
