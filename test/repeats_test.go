package idempotency_test

import (
	"context"
	"crypto/sha256"
	"slices"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
)

const sentPayment = `{"sent_at": 1, "order": 450000000000000001, "try": 1}`

// digestOf is the digest of a message without type and source, as the first release computed it.
func digestOf(payload string) []byte {
	hash := sha256.Sum256(append(make([]byte, 16), payload...))
	return hash[:]
}

func storedFingerprint(t *testing.T, option idempotency.Option, payload string) (stored []byte) {
	t.Helper()
	b := setup(t, subscriber, option)
	b.store.claim = func(_ context.Context, c idempotency.Claim) error {
		stored = c.Fingerprint
		return nil
	}
	_, err := b.Middleware.Middleware(createLabel)(content(payload))
	require.NoError(t, err)
	return stored
}

// claimedStore has a claim with one fingerprint for every event.
type claimedStore struct {
	idempotency.Store
	fingerprint []byte
}

func (s claimedStore) Claim(context.Context, idempotency.Claim) (idempotency.Tx, *idempotency.Record, error) {
	return nil, &idempotency.Record{Claim: idempotency.Claim{Fingerprint: s.fingerprint}}, nil
}

func TestRepeatsAcrossOptionsAndReleases(t *testing.T) {
	t.Parallel()
	options := map[string]idempotency.Option{
		"default":    subscriber,
		"one field":  idempotency.WithIgnoredFields("sent_at"),
		"two fields": idempotency.WithIgnoredFields("try", "sent_at"),
		"custom":     idempotency.WithFingerprint(sortedJSON),
		"off":        idempotency.WithFingerprint(nil),
	}
	claims := map[string][]byte{"older release": append([]byte{1}, digestOf(sentPayment)...), "later release": {4, 0}}
	for name, option := range options {
		claims[name] = storedFingerprint(t, option, sentPayment)
	}
	builtIn := []string{"default", "one field", "two fields", "older release"}

	for writer, stored := range claims {
		for reader, option := range options {
			t.Run(writer+" to "+reader, func(t *testing.T) {
				t.Parallel()
				isConflict := func(msg *message.Message) bool {
					m, err := idempotency.New(claimedStore{idempotencytest.NewMemStore(), stored}, subscriber, option, idempotency.WithLogger(watermill.NopLogger{}))
					require.NoError(t, err)
					if _, err = m.Middleware(createLabel)(msg); err != nil {
						require.ErrorIs(t, err, idempotency.ErrConflict)
					}
					return err != nil
				}

				require.False(t, isConflict(content(sentPayment)), "redelivery")
				if !slices.Contains(builtIn, writer) || !slices.Contains(builtIn, reader) {
					require.Equal(t, writer == "custom" && reader == "custom", isConflict(content(`{}`)))
					return
				}
				require.True(t, isConflict(content(sentPayment, "name", "Refunded")), "type")
				require.True(t, isConflict(content(sentPayment, "ce_source", "/us")), "source")
				require.True(t, isConflict(content(`{"sent_at": 1, "order": 450000000000000002, "try": 1}`)), "value")
				require.Equal(t, writer == "older release", isConflict(content(`{"order":450000000000000001,"sent_at":1,"try":1}`)), "key order")
				require.Equal(t, writer != reader || reader == "default", isConflict(content(`{"sent_at":2,"order":450000000000000001,"try":1}`)), "sent_at")
			})
		}
	}
}

// Claims hold these formats, and parking recognises a repeat by the last 24 bytes.
func TestFingerprintFormats(t *testing.T) {
	t.Parallel()
	option, last := idempotency.WithIgnoredFields("b"), digestOf(`{"a":1}`)

	require.Equal(t, slices.Concat([]byte{1}, last), storedFingerprint(t, option, `{"a":1}`))
	require.Equal(t, slices.Concat([]byte{3}, last[8:]), storedFingerprint(t, option, `{"a": 1}`))
	require.Equal(t, slices.Concat([]byte{3}, digestOf(`{"a":1,"b":2}`)[8:], last[8:]), storedFingerprint(t, option, `{"b":2,"a":1}`))
	custom := sha256.Sum256([]byte(`{"a":1}`))
	require.Equal(t, slices.Concat([]byte{2}, custom[:]), storedFingerprint(t, idempotency.WithFingerprint(sortedJSON), `{"a": 1}`))
}

func TestIgnoredFieldsReportMistakes(t *testing.T) {
	t.Parallel()
	_, err := idempotency.New(idempotencytest.NewMemStore(), idempotency.WithIgnoredFields(""), idempotency.WithFingerprint(nil))

	require.ErrorContains(t, err, "a path is empty")
	require.ErrorContains(t, err, "no effect with WithFingerprint")
}
