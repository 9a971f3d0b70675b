package compat

import (
	"reflect"
	"regexp"
	"strings"

	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"
)

// packagesWithoutDelays matches the adapters whose publishers never act on a delay.
var packagesWithoutDelays = regexp.MustCompile(`^github\.com/(watermill-idempotency/idempotency/amqpmessage|` +
	`ThreeDotsLabs/watermill-(amqp|aws|bolt|firestore|googlecloud|http|io|kafka|nats|redisstream|sqlite)/.*)$`)

// IgnoresDelays reports whether pub is or wraps a publisher that sends every message immediately.
func IgnoresDelays(pub message.Publisher) bool {
	return reaches(pub, func(v reflect.Value) bool {
		v = concrete(v)
		if !v.IsValid() {
			return false
		}

		hasDefaultSchema := strings.HasPrefix(sqlSchemaName(v), "Default")
		return hasDefaultSchema || isGoChannel(v) || packagesWithoutDelays.MatchString(v.Type().PkgPath())
	})
}

// ReadsDelays reports whether pub, or the subscriber at its other end, may refuse, skip or delay a
// message that has no delay metadata. That's true of a delay.NewPublisher, and of the queue tables
// that watermill-sql's delayed subscribers read.
func ReadsDelays(pub message.Publisher) bool {
	if field, ok := PublisherField(pub, reflect.TypeFor[delay.PublisherConfig]()); ok {
		settings := config{value: field}
		generator := settings.lookup("DefaultDelayGenerator")
		passesThrough := fieldEquals(settings, "AllowNoDelay", true) && generator.IsValid() && generator.IsZero()

		return !passesThrough || !IgnoresDelays(pub)
	}

	return reaches(pub, func(v reflect.Value) bool {
		return strings.HasSuffix(sqlSchemaName(concrete(v)), "QueueSchema")
	})
}

// sqlSchemaName returns the type name of a watermill-sql publisher's schema adapter. It returns ""
// for any other publisher, and for an adapter of the user's own.
func sqlSchemaName(publisher reflect.Value) string {
	if !isFromWatermillSQL(publisher) {
		return ""
	}

	schema := concrete(config{value: publisher}.lookup("config.SchemaAdapter"))
	if !isFromWatermillSQL(schema) {
		return ""
	}
	return schema.Type().Name()
}

func isFromWatermillSQL(v reflect.Value) bool {
	return v.IsValid() && strings.HasPrefix(v.Type().PkgPath(), "github.com/ThreeDotsLabs/watermill-sql/")
}
