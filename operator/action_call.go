package operator

import (
	"context"
	"fmt"

	"github.com/watermill-idempotency/idempotency"
)

var executedAction = action{
	Question:    "Mark this call as executed?",
	Consequence: "The handler will receive the response that you enter, so check the provider's records first.",
	Button:      "Mark as executed",
	NeedsAnswer: true,

	successText: "The response was saved. Now retry the events that are waiting for this call, " +
		"or replay them from the dead-letter queue.",
	auditPhrase: "entered the call's response",
	argsHelp:    callArgs,

	kind:    kindCall,
	prepare: prepareExecuted,
	apply:   audited(applyExecuted),
}

var notExecutedAction = action{
	Question: "Mark this call as not executed?",
	Consequence: "The call will be made again the next time its event is delivered. " +
		"Check the provider's records first, because if the call did go through, it will be executed twice.",
	Button: "Mark as not executed",

	successText: "The call was marked as not executed, so it can be made again. " +
		"Now retry the events that are waiting for it, or replay them from the dead-letter queue.",
	auditPhrase: "marked the call as not executed",
	argsHelp:    callArgs,

	kind:    kindCall,
	prepare: prepareNotExecuted,
	apply:   audited(applyNotExecuted),
}

func prepareExecuted(ctx context.Context, store reader, c *change) error {
	if err := prepareCall(ctx, store, c); err != nil {
		return err
	}

	if c.Call.Answer != nil {
		c.Question = "Replace this call's response?"
		c.Consequence = "If a handler has already used the old response, you'll also need to fix the data it wrote. " +
			"If an event failed because its request differs from the saved request, a new response won't help."
		c.Button = "Replace response"
	}
	return nil
}

func applyExecuted(ctx context.Context, store Store, c *change) (bool, error) {
	return store.AnswerCall(ctx, c.Call.CallID, []byte(c.Answer))
}

func prepareNotExecuted(ctx context.Context, store reader, c *change) error {
	if err := prepareCall(ctx, store, c); err != nil {
		return err
	}

	if c.Call.Answer != nil {
		return fmt.Errorf("%w: this call has a saved response, so it was executed; "+
			"if the response is wrong, replace it instead", errRefused)
	}
	return nil
}

func applyNotExecuted(ctx context.Context, store Store, c *change) (bool, error) {
	return store.ForgetCall(ctx, c.Call.CallID)
}

// prepareCall sets c.Call, or returns an error if the call doesn't exist or may still be in
// progress.
func prepareCall(ctx context.Context, store reader, c *change) error {
	record, err := store.LookupCall(ctx, idempotency.CallID{Name: c.Owner, Key: c.ID})
	if err != nil {
		return err
	}
	if record == nil {
		return errNothingToChange
	}

	// The waiting events are only informational, so the call can be settled even if they can't be
	// read.
	failed, _ := listFailures(ctx, store, anyEventID, maxItems)

	found := newCall(*record)
	found.Waiting = filter(failed, func(f failure) bool { return f.Call == found.String() })
	c.Call = &found

	if found.IsUnderWay {
		return fmt.Errorf("%w: this call may still be in progress; try again in a minute", errRefused)
	}
	return nil
}
