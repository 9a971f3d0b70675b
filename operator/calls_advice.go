package operator

import (
	"context"
	"slices"
	"strings"

	"github.com/watermill-idempotency/idempotency/internal/core/fault"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
)

const changedRequestAdvice = "If the request changed by mistake, make the handler send the saved request again. " +
	"If it changed on purpose, as when a fix corrects an amount, make up the difference at the other service " +
	"and update the saved request, as " +
	"https://github.com/watermill-idempotency/idempotency/blob/main/docs/guides/replay.md describes. " +
	"Use a new operation key only for a separate operation, because a new key makes the call again."

// explainCall returns the ID of the call that an event's error names, and what to do before
// retrying the event. Both are empty if there is no such call, since a handler's own error may read
// like that of a call.
func explainCall(ctx context.Context, store Store, errorText string) (id, advice string) {
	id = fault.ParseCallID(errorText)
	if id == "" {
		return "", ""
	}

	calls, err := findCalls(ctx, store, id)
	if err != nil {
		return id, "The call " + display.Line(id) + " could not be read, so look this event up again for advice."
	}
	if len(calls) == 0 {
		return "", ""
	}

	// Names and operation keys may contain slashes, so several calls can share an ID.
	if i := slices.IndexFunc(calls, func(c call) bool { return c.Answer == nil }); i >= 0 {
		return id, calls[i].advice(errorText)
	}
	return id, calls[0].advice(errorText)
}

// advice suggests settling the call only if the event can then succeed. Otherwise, the user would
// overwrite the other service's real answer for nothing.
func (c call) advice(errorText string) string {
	id := display.Line(c.String())
	isAnswered := c.Answer != nil

	switch {
	case strings.Contains(errorText, fault.ErasedRequestText):
		return "The saved request of the call " + id + " was erased, so no request matches it. " +
			"If this event repeats that call and its work is done, remove the event instead of retrying it. " +
			"If it is a separate operation, give it its own operation key, which makes a new call."

	case strings.Contains(errorText, fault.OtherRequestText) && isAnswered:
		return "The call " + id + " was already made with a different request, and changing its answer won't help. " +
			"Look up the call to see the saved request. " + changedRequestAdvice

	case strings.Contains(errorText, fault.OtherRequestText):
		return "The call " + id + " was begun with a different request and has no answer, so ask the other service. " +
			"If the call was not executed, marking it as not executed lets the new request through. " +
			"If it was executed, enter its answer, but the requests must also match. " + changedRequestAdvice

	case strings.Contains(errorText, fault.UnusedAnswerText), strings.Contains(errorText, fault.ChangingKeyText):
		return "The handler doesn't ask for the call " + id + " each time it runs. " +
			"Fix the handler so that every run uses the same operation key. " +
			"Check what the other service has already done, because a new operation key makes the call again."

	case isAnswered && fault.IsUncertain(errorText):
		return "The call " + id + " has an answer now, so leave the call as it is."

	case isAnswered:
		return "The call " + id + " already has an answer. If the error says that the answer can't be decoded, " +
			"fix the call's result type, or replace the answer if somebody mistyped it. " +
			"Otherwise, leave the answer as it is, and fix the error's cause if it persists."

	case c.IsUnderWay:
		return "Settle the call " + id + " first, if it still has no answer once its Timeout has passed."
	}

	return "Settle the call " + id + " first."
}
