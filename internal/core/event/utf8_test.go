package event

import (
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"
)

func TestEverythingButThePayloadMustBeUTF8(t *testing.T) {
	t.Parallel()

	for _, broken := range []string{"topic", "uuid", "key", "value", "payload"} {
		text := func(part string) string {
			if part == broken {
				return "\xff"
			}
			return "é"
		}
		msg := message.NewMessage(text("uuid"), []byte(text("payload")))
		msg.Metadata = message.Metadata{"a": "", text("key"): text("value"), "z": ""}

		require.Equal(t, broken == "payload", HasValidUTF8(text("topic"), msg), broken)
	}
}
