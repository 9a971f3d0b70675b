package idempotency_test

import (
	"bytes"
	"context"
	"encoding/hex"
	"encoding/json"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/canonical"
)

// content is a message of event 1.
func content(payload string, metadata ...string) *message.Message {
	return withMetadata(payload, append([]string{idempotency.EventIDMetadata, "1"}, metadata...)...)
}

// sortedJSON brings the members of JSON objects into one order.
func sortedJSON(msg *message.Message) ([]byte, error) {
	var value any
	if err := json.Unmarshal(msg.Payload, &value); err != nil {
		return nil, err
	}
	return json.Marshal(value)
}

func TestFingerprint(t *testing.T) {
	t.Parallel()
	own := []idempotency.Option{subscriber, idempotency.WithFingerprint(sortedJSON)}

	t.Run("FindsOtherContentUnderTheSameEventID", func(t *testing.T) {
		t.Parallel()
		for name, test := range map[string]struct {
			options        []idempotency.Option
			first, second  *message.Message
			wantIsConflict bool
		}{
			"same":                 {nil, content("a", "ce_type", "placed"), content("a", "ce_type", "placed"), false},
			"payload":              {nil, content("a"), content("b"), true},
			"no payload":           {nil, content("a"), content(""), true},
			"type":                 {nil, content("a", "ce_type", "placed"), content("a", "ce_type", "paid"), true},
			"type of CQRS":         {nil, content("a", "name", "placed"), content("a", "name", "paid"), true},
			"source":               {nil, content("a", "ce_source", "/eu"), content("a", "ce_source", "/us"), true},
			"type goes to source":  {nil, content("a", "ce_type", "xy", "ce_source", "z"), content("a", "ce_type", "x", "ce_source", "yz"), true},
			"source goes to body":  {nil, content("a", "ce_source", "b"), content("ba", "ce_source", ""), true},
			"other binding":        {nil, content("a", "ce_type", "placed"), content("a", "cloudEvents:type", "placed"), false},
			"metadata of a replay": {nil, content("a"), content("a", middleware.ReasonForPoisonedKey, "x", middleware.CorrelationIDMetadataKey, "y"), false},
			"reordered":            {nil, content(`{"a":1,"b":2}`), content(`{"b":2,"a":1}`), false},
			"reordered, canonical": {own, content(`{"a":1,"b":2}`), content(`{"b":2, "a":1}`), false},
			"changed, canonical":   {own, content(`{"a":1,"b":2}`), content(`{"b":2, "a":2}`), true},
			"off":                  {[]idempotency.Option{subscriber, idempotency.WithFingerprint(nil)}, content("a"), content("b"), false},
		} {
			inBubble(t, name, func(t *testing.T) {
				b := setup(t, append([]idempotency.Option{subscriber}, test.options...)...)
				handle := b.Middleware.Middleware(createLabel)

				_, err := handle(test.first)
				require.NoError(t, err)
				_, err = handle(test.second)

				require.Len(t, b.store.Effects(), 1)
				if !test.wantIsConflict {
					require.NoError(t, err)
					require.Equal(t, []idempotency.Outcome{idempotency.Processed, idempotency.Duplicate}, b.outcomes())
					return
				}
				require.ErrorIs(t, err, idempotency.ErrConflict)
				require.ErrorContains(t, err, "adjust the comparison with WithIgnoredFields, WithProtobuf or WithFingerprint")
				require.Equal(t, []idempotency.Outcome{idempotency.Processed, idempotency.Conflict}, b.outcomes())
				_, err = handle(test.first)
				require.NoError(t, err, "the first content stays")
			})
		}
	})

	// The claims of a running service have them.
	inBubble(t, "StaysTheSame", func(t *testing.T) {
		for name, test := range map[string]struct {
			msg    *message.Message
			stored string
		}{
			"all":        {content(`{"a":1}`, "ce_type", "placed", "ce_source", "/eu"), "01a70b53c73b8d0e6d6c532eb9377f5dba4bc127f8b2c45cf3c619e9974d931eb7"},
			"no type":    {content(`{"a":1}`), "01c5961791f82c7a925cef5b9fb7af1e2b205b05ab33c26b1ddabac8b2ff90930d"},
			"no payload": {content("", "name", "placed"), "01d5af7986da914b37d7cdb79e4a214df0455e952305596266d37aaecb8b7378f1"},
		} {
			b := setup(t, subscriber)
			var stored []byte
			b.store.claim = func(_ context.Context, c idempotency.Claim) error {
				stored = c.Fingerprint
				return nil
			}

			_, err := b.Middleware.Middleware(createLabel)(test.msg)

			require.NoError(t, err)
			require.Equal(t, test.stored, hex.EncodeToString(stored), name)
		}
	})

	inBubble(t, "IsNotComparedWithOneMadeInAnotherWay", func(t *testing.T) {
		for name, before := range map[string]idempotency.Option{"canonical": own[1], "off": idempotency.WithFingerprint(nil)} {
			b := setup(t, subscriber, before)
			_, err := b.Middleware.Middleware(createLabel)(content(`{"a":1}`))
			require.NoError(t, err, name)
			now, err := idempotency.New(b.store, subscriber)
			require.NoError(t, err)

			_, err = now.Middleware(createLabel)(content(`{ "a":1}`))

			require.NoError(t, err, name)
			require.Len(t, b.store.Effects(), 1, name)
		}
	})

	inBubble(t, "CountsAsTheHandlerIfItsFunctionFails", func(t *testing.T) {
		b := setup(t, append(own, idempotency.WithRetries(1))...)

		_, err := b.Middleware.Middleware(createLabel)(content("not JSON"))

		require.ErrorContains(t, err, "the function of WithFingerprint failed: invalid character")
		require.Equal(t, []idempotency.Outcome{idempotency.Retried, idempotency.Failed}, b.outcomes())
	})
}

// Different contents never look the same.
func FuzzFingerprint(f *testing.F) {
	f.Add("placed", "/eu", []byte("a"), "placed", "/eu", []byte("a"))
	f.Add("ab", "c", []byte(""), "a", "bc", []byte(""))
	f.Add("", "", []byte("abc"), "a", "b", []byte("c"))
	f.Fuzz(func(t *testing.T, type1, source1 string, payload1 []byte, type2, source2 string, payload2 []byte) {
		handle := setup(t, subscriber).Middleware.Middleware(createLabel)
		_, err := handle(content(string(payload1), "ce_type", type1, "ce_source", source1))
		require.NoError(t, err)
		_, err = handle(content(string(payload2), "ce_type", type2, "ce_source", source2))
		if type1 == type2 && source1 == source2 && bytes.Equal(canonical.JSON(payload1), canonical.JSON(payload2)) {
			require.NoError(t, err)
		} else {
			require.ErrorIs(t, err, idempotency.ErrConflict)
		}
	})
}
