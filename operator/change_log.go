package operator

import (
	"context"
	"log/slog"

	"github.com/ThreeDotsLabs/watermill"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/logs"
	"github.com/watermill-idempotency/idempotency/internal/tables/stores"
)

// logChange writes the outcome of a request to the application log. details are further key-value
// pairs, from [change.logDetails].
func (w writer) logChange(ctx context.Context, user string, req changeRequest, err error, details ...any) {
	level := slog.LevelInfo
	if err != nil {
		level = slog.LevelError
	}

	// "of" is the handler, call or outbox that the target belongs to, as in the web UI's URLs.
	args := []any{"user", user, "action", req.ActionName, "of", req.Owner, "id", req.ID}
	if err != nil {
		args = append(args, "error", err)
	}
	if actions[req.ActionName].ownerIsHandler() {
		args = append(args, "subscriber", req.Owner)
	}
	args = append(args, details...)

	loggerOf(w.store).Log(ctx, level, "idempotency: operator made a change", args...)
}

func (c *change) logDetails() []any {
	var args []any
	if c.NeedsAnswer {
		args = append(args, "answer", c.Answer, "previous_answer", string(c.Call.Answer))
	}
	if c.Parked != nil {
		args = append(args, "event_id", c.Parked.EventID)
	}
	if c.OutboxMessage != nil {
		args = append(args, "event_id", c.OutboxMessage.ID())
	}
	if c.isBulk() {
		args = append(args, "events", c.execution.events, "token", c.execution.token)
	}
	return args
}

// loggedStore attaches a logger to a store, because [Handler] and [Run] take no options.
type loggedStore struct {
	Store
	logger watermill.LoggerAdapter
}

// Unwrap lets [stores.Find] reach the optional interfaces of the wrapped store.
func (s *loggedStore) Unwrap() idempotency.Operator {
	return s.Store
}

// loggerOf returns the logger that was passed to [WithLogger], or the default logger.
func loggerOf(store Store) *slog.Logger {
	if logged, ok := stores.Find[*loggedStore](store); ok {
		return logs.To(logged.logger)
	}
	return logs.To(nil)
}
