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
	return nil, &idempotency.Record{Fingerprint: s.fingerprint}, nil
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
	_, err := idempotency.New(idempotencytest.NewMemStore(), idempotency.WithSubscriberPrefix(""), idempotency.WithIgnoredFields(""), idempotency.WithFingerprint(nil))

	require.ErrorContains(t, err, "path must not be empty")
	require.ErrorContains(t, err, "no effect when WithFingerprint is set")
}

// structured returns a CloudEvent in structured mode, with more members.
func structured(members string) *message.Message {
	return content(`{"specversion":"1.0","id":"1","source":"/shop","type":"placed",` + members + `}`)
}

// binaryMode returns the same event in binary mode.
func binaryMode(data string, metadata ...string) *message.Message {
	return content(data, append([]string{"ce_id", "1", "ce_source", "/shop", "ce_type", "placed"}, metadata...)...)
}

func TestCloudEventRepeats(t *testing.T) {
	t.Parallel()
	const data, inner = `"data":{"n":1}`, `{"specversion":"1.0","id":"2","source":"/shop","type":"placed","time":`
	for name, test := range map[string]struct {
		a, b *message.Message
		want error
	}{
		"time":           {structured(`"time":"1",` + data), structured(`"time":"2",` + data), nil},
		"extension":      {structured(data), structured(`"arrivaltime":"2",` + data), nil},
		"null subject":   {structured(data), structured(`"subject":null,` + data), nil},
		"no data":        {structured(`"time":"1"`), binaryMode(""), nil},
		"mode":           {structured(data), binaryMode(`{ "n": 1.0 }`), nil},
		"mode, subject":  {structured(`"subject":"a",` + data), binaryMode(`{"n":1}`, "ce_subject", "a"), nil},
		"mode, text":     {structured(`"datacontenttype":"text/plain","data":"a\nb"`), binaryMode("a\nb"), nil},
		"mode, string":   {structured(`"datacontenttype":"application/json","data":"a"`), binaryMode(`"a"`), nil},
		"mode, bytes":    {structured(`"data":null,"data_base64":"/wA="`), binaryMode("\xff\x00"), nil},
		"base64 of JSON": {structured(`"data_base64":"eyAibiI6MX0="`), structured(data), nil},
		"ignored field":  {structured(`"time":"1","data":{"sent_at":1}`), structured(`"time":"2","data":{"sent_at":2}`), nil},
		"ignored, mode":  {structured(`"data":{"sent_at":1}`), binaryMode(`{"sent_at":2}`), nil},
		"headers too":    {binaryMode(string(structured(`"time":"1"`).Payload)), binaryMode(string(structured(`"time":"2"`).Payload)), nil},

		"data":              {structured(data), structured(`"data":{"n":2}`), idempotency.ErrConflict},
		"data, mode":        {structured(data), binaryMode(`{"n":2}`), idempotency.ErrConflict},
		"type":              {structured(data), binaryMode(`{"n":1}`, "ce_type", "paid"), idempotency.ErrConflict},
		"source":            {structured(data), binaryMode(`{"n":1}`, "ce_source", "/bar"), idempotency.ErrConflict},
		"subject":           {structured(`"subject":"a"`), structured(`"subject":"b"`), idempotency.ErrConflict},
		"bytes":             {structured(`"data_base64":"/wA="`), structured(`"data_base64":"/wE="`), idempotency.ErrConflict},
		"broken base64":     {structured(`"data_base64":"!"`), structured(`"data_base64":"?"`), idempotency.ErrConflict},
		"both data":         {structured(`"data":1,"data_base64":"/wA="`), structured(`"data":2,"data_base64":"/wA="`), idempotency.ErrConflict},
		"broken text":       {structured(`"datacontenttype":"a","data":"\ud800"`), structured(`"datacontenttype":"a","data":"\ud801"`), idempotency.ErrConflict},
		"content elsewhere": {structured(`"data":null,"dataref":"a"`), structured(`"data":null,"dataref":"b"`), idempotency.ErrConflict},
		"no id":             {content(`{"specversion":3,"type":"a","source":"b","data":1,"n":1}`), content(`{"specversion":3,"type":"a","source":"b","data":1,"n":2}`), idempotency.ErrConflict},
		"event as data":     {binaryMode(inner + `"1"}`), binaryMode(inner + `"2"}`), idempotency.ErrConflict},
		"not CloudEvent":    {content(`{"specversion":"1.0","n":1}`), content(`{"specversion":"1.0","n":2}`), idempotency.ErrConflict},
	} {
		for _, order := range [][2]*message.Message{{test.a, test.b}, {test.b, test.a}} {
			handle := setup(t, subscriber, idempotency.WithIgnoredFields("sent_at", "data.sent_at")).Middleware.Middleware(createLabel)
			_, err := handle(order[0].Copy())
			require.NoError(t, err, name)

			_, err = handle(order[1].Copy())

			require.ErrorIs(t, err, test.want, name)
		}
	}
}

func TestCloudEventsAcrossReleases(t *testing.T) {
	t.Parallel()
	const (
		sent     = `{"specversion":"1.0","id":"1","source":"/shop","type":"placed","data":{"n":1,"sent_at":1}}`
		whole    = `{"data":{"n":1,"sent_at":1},"id":"1","source":"/shop","specversion":"1.0","type":"placed"}`
		relevant = `{"data":{"n":1},"id":"1","source":"/shop","specversion":"1.0","type":"placed"}`
	)
	option := idempotency.WithIgnoredFields("data.sent_at")
	stored := storedFingerprint(t, option, sent)
	data := sha256.Sum256([]byte("\x00\x00\x00\x00\x00\x00\x00\x06\x00\x00\x00\x00\x00\x00\x00\x05placed/shop" + `{"n":1}`))
	require.Equal(t, slices.Concat([]byte{3}, digestOf(whole)[8:], data[8:]), stored, "older releases recognise a redelivery by the first digest")

	for name, test := range map[string]struct {
		stored       []byte
		knowsRepeats bool
	}{
		"as it arrived":       {slices.Concat([]byte{1}, digestOf(sent)), false},
		"canonical":           {slices.Concat([]byte{3}, digestOf(whole)[8:]), false},
		"with ignored fields": {slices.Concat([]byte{3}, digestOf(whole)[8:], digestOf(relevant)[8:]), true},
		"this release":        {stored, true},
	} {
		m, err := idempotency.New(claimedStore{idempotencytest.NewMemStore(), test.stored}, subscriber, option, idempotency.WithLogger(watermill.NopLogger{}))
		require.NoError(t, err)
		deliver := func(payload string) error {
			_, err := m.Middleware(createLabel)(content(payload))
			return err
		}

		require.NoError(t, deliver(sent), name)
		require.Equal(t, test.knowsRepeats, deliver(edited(t, sent, `"sent_at":1`, `"sent_at":2`)) == nil, name)
		require.ErrorIs(t, deliver(edited(t, sent, `"n":1`, `"n":2`)), idempotency.ErrConflict, name)
	}
}
