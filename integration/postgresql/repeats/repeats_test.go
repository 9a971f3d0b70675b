// Package repeats tests the comparison of contents with real protobuf messages, and measures its cost on PostgreSQL.
package repeats

import (
	"crypto/rand"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/components/cqrs"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/structpb"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/postgres"
)

type options = []idempotency.Option

var (
	marshaler     = cqrs.ProtoMarshaler{}
	deterministic = proto.MarshalOptions{Deterministic: true}.Marshal
)

func newStore(tb testing.TB) *postgres.Store {
	tb.Helper()
	pool, schema := pgtest.Pool(tb, 2), postgres.WithSchema(pgtest.Schema(tb))
	require.NoError(tb, postgres.Migrate(tb.Context(), pool, schema))
	store, err := postgres.New(tb.Context(), pool, schema)
	require.NoError(tb, err)
	return store
}

func newHandler(tb testing.TB, store idempotency.Store, effects *int, more options) message.HandlerFunc {
	tb.Helper()
	idem, err := idempotency.New(store, append(options{idempotency.WithSubscriberID("shop"), idempotency.WithLogger(watermill.NopLogger{})}, more...)...)
	require.NoError(tb, err)
	return idem.Middleware(func(*message.Message) ([]*message.Message, error) {
		*effects++
		return nil, nil
	})
}

func TestProtobuf(t *testing.T) {
	t.Parallel()
	store := newStore(t)
	// Joined encodings are one message, with the entries in that order.
	entry := func(key string, values ...any) string {
		value, err := structpb.NewStruct(map[string]any{key: values})
		require.NoError(t, err)
		encoded, err := proto.Marshal(value)
		require.NoError(t, err)
		return string(encoded)
	}
	a, b, c := entry("a", 1, 2), entry("b"), entry("c")
	one := options{idempotency.WithProtobuf(marshaler, deterministic, &structpb.Struct{})}
	two := options{idempotency.WithProtobuf(marshaler, deterministic, &structpb.ListValue{}, &structpb.Struct{})}
	ignoring := options{idempotency.WithProtobuf(marshaler, protojson.Marshal, &structpb.Struct{}), idempotency.WithIgnoredFields("a")}
	const known = "structpb.Struct"

	for name, test := range map[string]struct {
		writer, reader      options
		name, first, second string
		want                error
	}{
		"order of a map":         {two, two, known, b + a + c, c + b + a, nil},
		"sorted first":           {two, two, known, a + b, b + a, nil},
		"sorted second":          {two, two, known, b + a, a + b, nil},
		"order of a list":        {two, two, known, a, entry("a", 2, 1), idempotency.ErrConflict},
		"unknown field":          {two, two, known, a + "\x78\x01", a + "\x78\x02", idempotency.ErrConflict},
		"unknown type":           {one, one, "other", a + b, b + a, idempotency.ErrConflict},
		"no name, one type":      {one, one, "", a + b, b + a, nil},
		"no name, two types":     {two, two, "", a + b, b + a, idempotency.ErrConflict},
		"broken, same":           {one, one, known, "\xff", "\xff", nil},
		"broken, different":      {one, one, known, "\xff", "\xfe", idempotency.ErrConflict},
		"turned on, redelivery":  {nil, one, known, b + a, b + a, nil},
		"turned on, conflict":    {nil, one, known, b + a, c + a, idempotency.ErrConflict},
		"turned off, redelivery": {one, nil, known, b + a, b + a, nil},
		"turned off, conflict":   {one, nil, known, b + a, c + a, idempotency.ErrConflict},
		"ignored field":          {ignoring, ignoring, known, a + b, b + entry("a", 3), nil},
		"other field":            {ignoring, ignoring, known, a + b, a + c, idempotency.ErrConflict},
	} {
		effects := 0
		deliver := func(with options, payload string) error {
			msg := message.NewMessage(name, []byte(payload))
			msg.Metadata.Set("name", test.name)
			_, err := newHandler(t, store, &effects, with)(msg)
			return err
		}

		require.NoError(t, deliver(test.writer, test.first), name)
		require.ErrorIs(t, deliver(test.reader, test.second), test.want, name)
		require.Equal(t, 1, effects, name)
	}
}

func TestProtobufReportsMistakes(t *testing.T) {
	t.Parallel()
	for want, events := range map[string][]any{
		"at least one event type":        nil,
		"string is not a protobuf":       {"order"},
		"<nil> is not a protobuf":        {nil},
		"two event types are both named": {&structpb.Struct{}, &structpb.Struct{}},
	} {
		_, err := idempotency.New(idempotencytest.NewMemStore(), idempotency.WithSubscriberPrefix(""), idempotency.WithProtobuf(marshaler, deterministic, events...))
		require.ErrorContains(t, err, want)
	}
}

// BenchmarkComparison reports the median time of an event with 1 KB of JSON and an empty handler. The comparisons take turns, so
// that other load affects all alike.
func BenchmarkComparison(b *testing.B) {
	b.Run("Memory", func(b *testing.B) { measure(b, idempotencytest.NewMemStore()) })
	b.Run("PostgreSQL", func(b *testing.B) { measure(b, newStore(b)) })
}

func measure(b *testing.B, store idempotency.Store) {
	b.Helper()
	const item = `{"sku":"SKU-10442","name":"Blue ceramic mug","quantity":2,"price":12.50}`
	payload := []byte(`{"sent_at":"2026-02-03T04:05:06Z","order":450000000000000001,"items":[` + strings.Repeat(item+",", 12) + item + `]}`)
	handlers := map[string]message.HandlerFunc{
		"off":      newHandler(b, store, new(int), options{idempotency.WithFingerprint(nil)}),
		"default":  newHandler(b, store, new(int), nil),
		"ignoring": newHandler(b, store, new(int), options{idempotency.WithIgnoredFields("sent_at")}),
	}
	times := make(map[string][]time.Duration)
	for b.Loop() {
		for name, handle := range handlers {
			msg, start := message.NewMessage(rand.Text(), payload), time.Now()
			_, err := handle(msg)
			times[name] = append(times[name], time.Since(start))
			require.NoError(b, err)
		}
	}
	for name, all := range times {
		slices.Sort(all)
		b.ReportMetric(float64(all[len(all)/2]), name+"-ns/event")
	}
}
