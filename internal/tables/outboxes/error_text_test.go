package outboxes

import (
	"context"
	"os"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestDetailOfErrors(t *testing.T) {
	t.Parallel()
	for text, want := range map[string]Detail{
		HungText:                                  DetailHung,
		"circuit breaker is open":                 DetailOpenBreaker,
		"Circuit breaker open, try again":         DetailOpenBreaker,
		context.DeadlineExceeded.Error():          DetailTimeout,
		context.Canceled.Error():                  DetailTimeout,
		os.ErrDeadlineExceeded.Error():            DetailTimeout,
		"nats: timeout":                           DetailTimeout,
		"dial tcp 127.0.0.1:9092: i/o timeout":    DetailCause,
		"no queue is bound to payment-timeout":    DetailCause,
		"no queue is bound to circuit-open-alarm": DetailCause,
	} {
		require.Equal(t, want, DetailOf(`message 1 to topic "labels": `+text), text)
	}
}

func TestSymptomsDoNotPushOutTheCause(t *testing.T) {
	t.Parallel()
	const cause, breaker = "no such topic", "circuit breaker is open"
	var saved Failure
	for _, step := range []struct{ later, wantEarlier string }{
		{HungText, ""},
		{cause, HungText},
		{breaker, cause},
		{HungText, cause},
		{breaker, cause},
		{cause, breaker},
		{"too large", cause},
	} {
		later := Attempt{Error: step.later}

		saved = Failure{Attempt: later, EarlierError: saved.errorBefore(later)}

		require.Equal(t, step.wantEarlier, saved.EarlierError)
		require.Equal(t, step.later == breaker || step.later == HungText && step.wantEarlier != "", saved.IsEarlierErrorFirst())
	}
}

func TestHidePasswords(t *testing.T) {
	t.Parallel()
	for text, want := range map[string]string{
		`dial "amqp://me:secret@host:5672/shop": refused`: `dial "amqp://me:xxxxx@host:5672/shop": refused`,
		"redis://:secret@host and nats://me:secret@host":  "redis://:xxxxx@host and nats://me:xxxxx@host",
		"amqps://me@shop:s@e/c:r#et@host":                 "amqps://me@shop:xxxxx@host",
		"amqp://me@host:5672/ told me@example.com":        "amqp://me@host:5672/ told me@example.com",
	} {
		require.Equal(t, want, HidePasswords(text))
	}
}
