package idempotency_test

import (
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
)

func withMetadata(payload string, metadata ...string) *message.Message {
	msg := message.NewMessage("", []byte(payload))
	for i := 0; i < len(metadata); i += 2 {
		msg.Metadata.Set(metadata[i], metadata[i+1])
	}
	return msg
}

func TestCloudEventKey(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		msg     *message.Message
		want    string
		wantErr error
	}{
		"Kafka":                  {msg: withMetadata("", "ce_id", "42", "ce_source", "/orders"), want: "/orders 42"},
		"AMQP":                   {msg: withMetadata("", "cloudEvents:id", "42", "cloudEvents:source", "/orders"), want: "/orders 42"},
		"AMQP, underscore":       {msg: withMetadata("", "cloudEvents_id", "42", "cloudEvents_source", "/orders"), want: "/orders 42"},
		"HTTP":                   {msg: withMetadata("", "ce-id", "42", "ce-source", "/orders"), want: "/orders 42"},
		"HTTP of Go":             {msg: withMetadata("", "Ce-Id", "42", "Ce-Source", "/orders"), want: "/orders 42"},
		"two spellings, same":    {msg: withMetadata("", "ce_id", "42", "ce-id", "42", "ce_source", "/orders"), want: "/orders 42"},
		"two IDs":                {msg: withMetadata("", "ce_id", "42", "ce-id", "43", "ce_source", "/orders"), wantErr: idempotency.ErrInvalidKey},
		"two sources":            {msg: withMetadata("", "ce_id", "42", "ce_source", "/a", "cloudEvents_source", "/b"), wantErr: idempotency.ErrInvalidKey},
		"no ID":                  {msg: withMetadata("", "ce_source", "/orders"), wantErr: idempotency.ErrInvalidKey},
		"no source":              {msg: withMetadata("", "ce_id", "42"), wantErr: idempotency.ErrInvalidKey},
		"neither":                {msg: withMetadata("x"), wantErr: idempotency.ErrMissingKey},
		"empty ID":               {msg: withMetadata("", "ce_id", "", "ce_source", "/orders"), wantErr: idempotency.ErrInvalidKey},
		"space in source":        {msg: withMetadata("", "ce_id", "b c", "ce_source", `a \`), want: `a\ \\ b c`},
		"quoted":                 {msg: withMetadata("", "ce_id", `"42"`, "ce_source", `"/orders"`), want: `"/orders" "42"`},
		"binary, JSON payload":   {msg: withMetadata(`{"specversion":"1.0","id":"43","source":"/x"}`, "ce_id", "42", "ce_source", "/orders"), want: "/orders 42"},
		"structured":             {msg: withMetadata(` {"specversion":"1.0","id":"42","source":"/orders","data":{"id":"43"}}`), want: "/orders 42"},
		"structured, ID first":   {msg: withMetadata(`{"id":"42","source":"/orders","specversion":"1.0"}`), want: "/orders 42"},
		"structured, upper case": {msg: withMetadata(`{"specversion":"1.0","id":"42","ID":"43","source":"/orders"}`), want: "/orders 42"},
		"structured, ID twice":   {msg: withMetadata(`{"specversion":"1.0","id":"42","id":"43","source":"/orders"}`), want: "/orders 43"},
		"structured, no source":  {msg: withMetadata(`{"specversion":"1.0","id":"42","source":null}`), wantErr: idempotency.ErrInvalidKey},
		"structured, number":     {msg: withMetadata(`{"specversion":"1.0","id":42,"source":"/orders"}`), wantErr: idempotency.ErrInvalidKey},
		"structured, not UTF-8":  {msg: withMetadata("{\"specversion\":\"1.0\",\"id\":\"4\xff\",\"source\":\"/orders\"}"), wantErr: idempotency.ErrInvalidKey},
		"structured, surrogate":  {msg: withMetadata(`{"specversion":"1.0","id":"\ud800","source":"/orders"}`), wantErr: idempotency.ErrInvalidKey},
		"structured, cut off":    {msg: withMetadata(`{"specversion":"1.0","id":"42","source":"/ord`), wantErr: idempotency.ErrMissingKey},
		"other JSON":             {msg: withMetadata(`{"id":"42","source":"/orders"}`), wantErr: idempotency.ErrMissingKey},
		"array":                  {msg: withMetadata(`[{"specversion":"1.0","id":"42"}]`), wantErr: idempotency.ErrMissingKey},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			id, err := idempotency.CloudEventKey(test.msg)

			require.Equal(t, test.want, id)
			require.ErrorIs(t, err, test.wantErr)
		})
	}
}

// Two events never get one ID, and no message makes the function panic.
func FuzzCloudEventKey(f *testing.F) {
	f.Add("/orders", "42", "/order", "s 42", `{"specversion":"1.0","id":"42","source":"/orders"}`)
	f.Add("a b", "c", "a", "b c", `{"id":"\ud800"`)
	f.Add(`a\`, " b", "a", `\  b`, `{"specversion":"1.0","id":"1","id":"2"}`)
	f.Fuzz(func(t *testing.T, source1, id1, source2, id2, payload string) {
		first, err1 := idempotency.CloudEventKey(withMetadata("", "ce_source", source1, "ce_id", id1))
		second, err2 := idempotency.CloudEventKey(withMetadata("", "ce_source", source2, "ce_id", id2))
		require.Equal(t, source1 != "" && id1 != "", err1 == nil)
		if err1 == nil && err2 == nil {
			require.Equal(t, source1 == source2 && id1 == id2, first == second)
			require.True(t, strings.HasSuffix(first, " "+id1))
		}

		id, err := idempotency.CloudEventKey(withMetadata(payload))
		require.Equal(t, err != nil, id == "")
	})
}
