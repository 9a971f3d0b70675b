package idempotency_test

import (
	"crypto/sha256"
	"slices"
	"strings"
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

func TestTypeOfARebuiltProducer(t *testing.T) {
	t.Parallel()
	const assembly = ", Shop.Messages, Version=BUILD, Culture=neutral, PublicKeyToken=null"
	for name, format := range map[string]string{
		"class":   "Shop.CLASS" + assembly,
		"short":   "Shop.CLASS,Shop.Messages,Version=BUILD",
		"list":    "Shop.IEvent" + assembly + ";Shop.CLASS" + assembly,
		"generic": "Shop.Pair`2[[Shop.Order" + assembly + "],[Shop.CLASS" + assembly + "]]" + assembly,
	} {
		for _, header := range []string{"NServiceBus.EnclosedMessageTypes", "type", "rbs2-msg-type", "message-type"} {
			inBubble(t, name+" in "+header, func(t *testing.T) {
				b := setup(t, subscriber)
				send := func(class, build string) error {
					return b.handle(content("{}", header, strings.NewReplacer("CLASS", class, "BUILD", build).Replace(format)))
				}

				require.NoError(t, send("Placed", "1.4.0.0"))
				require.NoError(t, send("Placed", "2.0.9131.27"))
				require.ErrorIs(t, send("Canceled", "1.4.0.0"), idempotency.ErrConflict)
				require.ErrorIs(t, b.handle(content("{}", header, "Shop.Canceled")), idempotency.ErrConflict)
				require.Len(t, b.store.Effects(), 1)
			})
		}
	}
}

// A release that hashes a type header's whole value stores it as tag 2, and compares only tags with equal first bytes.
func TestTypeOfARebuiltProducerAcrossReleases(t *testing.T) {
	t.Parallel()
	const placed = "Shop.Placed, Shop, Version=1.4.0.0"
	hash := sha256.Sum256([]byte(placed))
	digest := slices.Concat([]byte{3}, digestOf("{}")[8:])
	idem, err := idempotency.New(claimedStore{setup(t).store, slices.Concat(digest, []byte{2}, hash[:4])}, subscriber)
	require.NoError(t, err)

	for _, test := range []struct {
		payload, value string
		wantErr        error
	}{
		{"{}", placed, nil},
		{"{}", "Shop.Placed, Shop, Version=1.5.0.0", nil},
		{"[]", "Shop.Placed, Shop, Version=1.5.0.0", idempotency.ErrConflict},
		{"{}", "Placed, Version=2.0", idempotency.ErrConflict},
	} {
		_, err := idem.Middleware(createLabel)(content(test.payload, "type", test.value))
		require.ErrorIs(t, err, test.wantErr, test)
	}

	b := setup(t, subscriber)
	require.NoError(t, b.handle(content("{}", "type", placed)))
	record, err := b.store.Lookup(t.Context(), b.observed()[0].Key)
	require.NoError(t, err)
	hash = sha256.Sum256([]byte("Shop.Placed"))
	require.Equal(t, slices.Concat(digest, []byte{0x82}, hash[:4]), record.Fingerprint)
}

func TestConflictNamesTheTypeHeader(t *testing.T) {
	t.Parallel()
	b := setup(t, subscriber)
	require.NoError(t, b.handle(content("{}", "type", "order", "__TypeId__", "Placed")))
	renamed := content("{}", "type", "order", "__TypeId__", "Created")

	err := b.handle(renamed.Copy())

	require.ErrorContains(t, err, `the type in metadata "__TypeId__"`)
	require.ErrorContains(t, err, "WithFingerprint with a function that returns the payload")
	require.NotContains(t, err.Error(), "WithIgnoredFields")

	payload := idempotency.WithFingerprint(func(msg *message.Message) ([]byte, error) { return msg.Payload, nil })
	require.NoError(t, b.redeployed(t, subscriber, payload).handle(renamed))
	require.Len(t, b.store.Effects(), 1)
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
