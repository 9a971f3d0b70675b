package event

import (
	"unicode/utf8"

	"github.com/ThreeDotsLabs/watermill/message"
)

// HasValidUTF8 reports whether the topic and the message's UUID and metadata are all valid UTF-8.
func HasValidUTF8(topic string, msg *message.Message) bool {
	for key, value := range msg.Metadata {
		if !utf8.ValidString(key) || !utf8.ValidString(value) {
			return false
		}
	}
	return utf8.ValidString(topic) && utf8.ValidString(msg.UUID)
}
