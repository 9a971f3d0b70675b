package shoptest

import (
	"context"
	"encoding/json"
	"errors"
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
)

// ErrPaper is an error of the business.
var ErrPaper = errors.New("out of paper")

// testFailures sends one event into each kind of trouble, twice.
func testFailures(t *testing.T, s *Shop) {
	t.Helper()
	inHandler := s.handlerTroubles()
	p := Plan{
		Handle: func(ctx context.Context, eventID string, try int) error {
			if trouble, ok := inHandler[eventID]; ok && try == 1 {
				return trouble(ctx)
			}
			if eventID == "payload is truncated" {
				return json.NewDecoder(strings.NewReader(`{"order":`)).Decode(new(any)) // looks like a lost connection
			}
			return nil
		},
		Send: func(eventID string, try int, publish func() error) error {
			if trouble, ok := publisherTroubles[eventID]; ok && try <= 3 {
				return trouble(publish)
			}
			return publish()
		},
	}
	var start func() *Instance
	start = func() *Instance {
		i := s.Start(t, p)
		i.again = start // which may get an event that was in progress
		return i
	}
	i := start()
	good := slices.Concat([]string{"nothing fails"}, slices.Collect(maps.Keys(inHandler)), slices.Collect(maps.Keys(publisherTroubles)))
	otherContent := NewOrder("nothing fails")
	otherContent.Payload = message.Payload(`"other content"`)

	for range 2 {
		s.Order(t, good...)
		s.Order(t, "payload is truncated")
	}
	await.Value(t, 1, func() int { return s.Effects(t)["create-label nothing fails"] })
	s.Publish(t, s.Orders, otherContent, NewOrder(""))

	deadLetters := func() []string { return slices.Compact(s.DeadLetters(t)) } // an event may be redelivered until it is acked
	await.Value(t, 3, func() int { return len(deadLetters()) })
	s.RequireProcessedOnce(t, i, good...)
	dead := deadLetters()
	require.Len(t, dead, 3)
	require.Contains(t, dead[0], "event ID is missing")
	require.Contains(t, dead[1], "event ID reused with different content")
	require.Equal(t, "payload is truncated: unexpected EOF", dead[2])
}

// handlerTroubles happen once, after the handler has written.
func (s *Shop) handlerTroubles() map[string]func(ctx context.Context) error {
	return map[string]func(ctx context.Context) error{
		"handler returns an error": func(context.Context) error { return ErrPaper },
		"handler panics":           func(context.Context) error { panic(ErrPaper) },
		"handler ignores an SQL error": func(ctx context.Context) error {
			tx, err := idempotency.TxFromContext[pgx.Tx](ctx)
			if err == nil {
				_, _ = tx.Exec(ctx, "select 1/0")
			}
			return err
		},
		"connection is lost": func(ctx context.Context) error {
			err := s.disconnect(ctx)
			if err == nil && s.Write(ctx, "create-label", "too late") != nil {
				err = ErrPaper // hides the cause
			}
			return err
		},
		"connection is lost unnoticed": s.disconnect,
		"COMMIT is lost":               func(context.Context) error { s.wire.CutCommit(false); return nil },
		"answer to COMMIT is lost":     func(context.Context) error { s.wire.CutCommit(true); return nil },
	}
}

// publisherTroubles happen three times.
var publisherTroubles = map[string]func(publish func() error) error{
	"publishing fails":                   func(func() error) error { return ErrPaper },
	"publishing reports a false failure": func(publish func() error) error { return errors.Join(publish(), ErrPaper) },
}

// disconnect ends the session that a handler uses.
func (s *Shop) disconnect(ctx context.Context) error {
	tx, err := idempotency.TxFromContext[pgx.Tx](ctx)
	if err == nil {
		_, err = s.Direct.Exec(ctx, pgtest.Terminate(tx.Conn().PgConn().PID()))
	}
	return err
}
