package idempotency_test

import (
	"context"
	"fmt"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
)

func TestKeys(t *testing.T) {
	t.Parallel()

	t.Run("RefuseWhatADatabaseCannotStore", func(t *testing.T) {
		t.Parallel()
		for name, test := range map[string]struct {
			key     idempotency.KeyFunc
			msg     *message.Message
			wantErr error
			want    string
		}{
			"missing":       {nil, message.NewMessage("", []byte("x")), idempotency.ErrMissingKey, "the message has no UUID; set one in the producer or use WithKey"},
			"empty":         {nil, order(""), idempotency.ErrInvalidKey, "the value is empty"},
			"too long":      {nil, order(strings.Repeat("x", idempotency.MaxEventIDLength+1)), idempotency.ErrInvalidKey, "the value is 1025 bytes long, but the limit is 1024"},
			"NUL":           {nil, order("a\x00b"), idempotency.ErrInvalidKey, "the value contains a NUL byte"},
			"not UTF-8":     {nil, order("a\xffb"), idempotency.ErrInvalidKey, "the value is not valid UTF-8"},
			"func fails":    {func(*message.Message) (string, error) { return "1", errPaper }, order("1"), idempotency.ErrInvalidKey, "out of paper"},
			"func panics":   {func(*message.Message) (string, error) { panic("boom") }, order("1"), idempotency.ErrInvalidKey, "panic: boom"},
			"no metadata":   {idempotency.MetadataKey("id"), order("1"), idempotency.ErrMissingKey, `metadata "id" is not set; set it in the producer or use WithKey`},
			"none of three": {idempotency.FirstKey(idempotency.MetadataKey("id"), idempotency.CloudEventKey), order("1"), idempotency.ErrMissingKey, "no CloudEvents attributes"},
		} {
			inBubble(t, name, func(t *testing.T) {
				b := setup(t, subscriber)
				if test.key != nil {
					b = setup(t, subscriber, idempotency.WithKey(test.key))
				}

				produced, err := b.Middleware.Middleware(createLabel)(test.msg)

				require.ErrorIs(t, err, test.wantErr)
				require.ErrorContains(t, err, test.want)
				require.Nil(t, produced)
				require.Empty(t, b.store.Effects())
				require.Equal(t, []idempotency.Outcome{idempotency.Refused}, b.outcomes(), "at once")
			})
		}
	})

	inBubble(t, "AreRefusedIfTheStoreRefusesThem", func(t *testing.T) {
		b := setup(t, subscriber)
		b.store.claim = func(context.Context, idempotency.Claim) error {
			return fmt.Errorf("%w: not in this encoding", idempotency.ErrInvalidKey)
		}

		_, err := b.Middleware.Middleware(createLabel)(order("1"))

		require.ErrorIs(t, err, idempotency.ErrInvalidKey)
		require.Equal(t, []idempotency.Outcome{idempotency.Refused}, b.outcomes())
	})

	inBubble(t, "AreBytes", func(t *testing.T) {
		b := setup(t, subscriber)
		ids := []string{"a", "A", "a ", " a", "á", "a\u0301", "01", "1", strings.Repeat("x", idempotency.MaxEventIDLength)}

		for _, id := range ids {
			_, err := b.Middleware.Middleware(createLabel)(order(id))
			require.NoError(t, err)
		}

		require.Len(t, b.store.Effects(), len(ids))
	})

	inBubble(t, "AreTheUUIDIfThereIsNoEventID", func(t *testing.T) {
		b := setup(t, subscriber)

		for _, uuid := range []string{"1", "2", "1"} {
			_, err := b.Middleware.Middleware(createLabel)(message.NewMessage(uuid, nil))
			require.NoError(t, err)
		}

		require.Len(t, b.store.Effects(), 2)
	})

	t.Run("AreTheFirstThatIsPresent", func(t *testing.T) {
		t.Parallel()
		key := idempotency.FirstKey(idempotency.CloudEventKey, idempotency.MetadataKey("event_id"), idempotency.UUIDKey)

		id, err := key(order("1"))
		require.NoError(t, err)
		require.Equal(t, "1", id)

		id, err = key(message.NewMessage("uuid", nil))
		require.NoError(t, err)
		require.Equal(t, "uuid", id)

		half := order("1")
		half.Metadata.Set("ce_id", "42")
		_, err = key(half)
		require.ErrorIs(t, err, idempotency.ErrInvalidKey, "an invalid ID is no reason to look elsewhere")
	})
}

func FuzzEventID(f *testing.F) {
	for _, id := range []string{"", "a", "\x00", "\xff", "á", strings.Repeat("x", 1025)} {
		f.Add(id)
	}
	f.Fuzz(func(t *testing.T, id string) {
		b := setup(t, subscriber)
		handle := b.Middleware.Middleware(createLabel)
		if _, err := handle(order(id)); err != nil {
			require.ErrorIs(t, err, idempotency.ErrInvalidKey)
			return
		}
		_, err := handle(order(id))
		require.NoError(t, err)
		require.Equal(t, []string{"label for " + id}, b.store.Effects())
	})
}
