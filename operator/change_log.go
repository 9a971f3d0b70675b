package operator

import (
	"context"
	"log/slog"
)

// logChange writes the outcome of a request to the application log. details are further key-value
// pairs, from [change.logDetails].
func logChange(ctx context.Context, store Store, user string, req changeRequest, err error, details ...any) {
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

	loggerOf(store).Log(ctx, level, "idempotency: operator made a change", args...)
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
