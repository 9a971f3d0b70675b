//go:build docs

package docs

import (
	"bytes"
	"compress/gzip"
	"crypto/aes"
	"crypto/cipher"
	"io"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
)

// payloadChange returns a new payload for a message.
type payloadChange func(msg *message.Message) ([]byte, error)

// A release that converts old payloads gets a redelivery of an event that the release before it has processed.
func TestOldPayloadsAreConvertedInTheHandler(t *testing.T) {
	t.Parallel()
	convert := func(msg *message.Message) ([]byte, error) {
		return bytes.Replace(msg.Payload, []byte("amount"), []byte("cents"), 1), nil
	}
	for name, c := range map[string]struct {
		release payloadConsumer
		want    error
	}{
		"InMiddleware": {payloadConsumer{inMiddleware: convert}, idempotency.ErrConflict},
		"InTheHandler": {payloadConsumer{inHandler: convert}, nil},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			store := idempotencytest.NewMemStore()
			require.NoError(t, payloadConsumer{}.start(t, store)("1", []byte(`{"amount":1}`)))
			deliver := c.release.start(t, store)

			require.ErrorIs(t, deliver("1", []byte(`{"amount":1}`)), c.want)
			require.NoError(t, deliver("2", []byte(`{"amount":2}`)))

			require.Equal(t, []string{`{"amount":1}`, `{"cents":2}`}, store.Effects())
		})
	}
}

func TestEncodedCopiesAreDecodedBeforeTheComparison(t *testing.T) {
	t.Parallel()
	for encoding, newEncoding := range map[string]func(*testing.T) (func(string) []byte, payloadChange){
		"RandomNonce": encryptWithRandomNonce,
		"Timestamp":   compressWithTimestamp,
	} {
		t.Run(encoding, func(t *testing.T) {
			t.Parallel()
			encode, decode := newEncoding(t)
			for name, c := range map[string]struct {
				consumer payloadConsumer
				want     error
			}{
				"only in the handler": {payloadConsumer{inHandler: decode}, idempotency.ErrConflict},
				"in middleware":       {payloadConsumer{inMiddleware: decode}, nil},
				"in the fingerprint":  {payloadConsumer{inHandler: decode, inFingerprint: decode}, nil},
			} {
				store := idempotencytest.NewMemStore()
				deliver := c.consumer.start(t, store)
				require.NoError(t, deliver("1", encode("O-104")), name)

				require.ErrorIs(t, deliver("1", encode("O-104")), c.want, name)
				require.ErrorIs(t, deliver("1", encode("O-105")), idempotency.ErrConflict, name)

				require.Equal(t, []string{"O-104"}, store.Effects(), name)
			}
		})
	}
}

func encryptWithRandomNonce(t *testing.T) (encode func(string) []byte, decode payloadChange) {
	t.Helper()
	block, err := aes.NewCipher(make([]byte, 32))
	require.NoError(t, err)
	aead, err := cipher.NewGCMWithRandomNonce(block)
	require.NoError(t, err)
	encode = func(text string) []byte { return aead.Seal(nil, nil, []byte(text), nil) }
	decode = func(msg *message.Message) ([]byte, error) { return aead.Open(nil, nil, msg.Payload, nil) }
	return encode, decode
}

func compressWithTimestamp(t *testing.T) (encode func(string) []byte, decode payloadChange) {
	t.Helper()
	sentAt := time.Now()
	encode = func(text string) []byte {
		var compressed bytes.Buffer
		w := gzip.NewWriter(&compressed)
		sentAt = sentAt.Add(time.Second)
		w.ModTime = sentAt
		_, err := io.WriteString(w, text)
		require.NoError(t, err)
		require.NoError(t, w.Close())
		return compressed.Bytes()
	}
	decode = func(msg *message.Message) ([]byte, error) {
		r, err := gzip.NewReader(bytes.NewReader(msg.Payload))
		if err != nil {
			return nil, err
		}
		return io.ReadAll(r)
	}
	return encode, decode
}

// payloadConsumer names the places where a service changes payloads. Its handler writes the payload that it ends up with.
type payloadConsumer struct {
	inMiddleware, inFingerprint, inHandler payloadChange
}

func (c payloadConsumer) start(t *testing.T, store idempotency.Store) (deliver func(id string, payload []byte) error) {
	t.Helper()
	options := []idempotency.Option{idempotency.WithSubscriberID("shipping.create-label"), idempotency.WithLogger(watermill.NopLogger{})}
	if c.inFingerprint != nil {
		options = append(options, idempotency.WithFingerprint(c.inFingerprint))
	}
	idem, err := idempotency.New(store, append([]idempotency.Option{idempotency.WithSubscriberPrefix("")}, options...)...)
	require.NoError(t, err)
	handle := c.inMiddleware.before(idem.Middleware(c.inHandler.before(func(msg *message.Message) ([]*message.Message, error) {
		return nil, write(msg.Context(), string(msg.Payload))
	})))
	return func(id string, payload []byte) error {
		_, err := handle(message.NewMessage(id, payload))
		return err
	}
}

// before returns a handler that changes the payload and then calls next.
func (change payloadChange) before(next message.HandlerFunc) message.HandlerFunc {
	if change == nil {
		return next
	}
	return func(msg *message.Message) ([]*message.Message, error) {
		payload, err := change(msg)
		if err != nil {
			return nil, err
		}
		msg.Payload = payload
		return next(msg)
	}
}
