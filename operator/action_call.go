package operator

import (
	"context"
	"fmt"

	"github.com/watermill-idempotency/idempotency"
)

var executedAction = action{
	Question:    "Was this call executed?",
	Consequence: "The handler continues with the answer that you enter. Look it up at the other service first.",
	Button:      "It was executed",
	NeedsAnswer: true,

	successText: "The answer was saved. " +
		"Now retry the events that wait for it, or replay them from the dead-letter queue.",
	auditPhrase: "entered the answer of the call",
	argsHelp:    callArgs,

	kind:    kindCall,
	prepare: prepareExecuted,
	apply:   audited(applyExecuted),
}

var notExecutedAction = action{
	Question: "Was this call not executed?",
	Consequence: "The next delivery makes the call again. " +
		"If it was executed after all, it happens twice, so look it up at the other service first.",
	Button: "It was not executed",

	successText: "The next delivery makes the call again. " +
		"Now retry the events that wait for it, or replay them from the dead-letter queue.",
	auditPhrase: "marked the call as not executed",
	argsHelp:    callArgs,

	kind:    kindCall,
	prepare: prepareNotExecuted,
	apply:   audited(applyNotExecuted),
}

func prepareExecuted(ctx context.Context, store Store, c *change) error {
	if err := prepareCall(ctx, store, c); err != nil {
		return err
	}

	if c.Call.Answer != nil {
		c.Question = "Replace the answer to this call?"
		c.Consequence = "A handler may have used the old answer. If so, also correct what it wrote. " +
			"A new answer does not help an event that failed because its request differs from the saved one."
		c.Button = "Replace the answer"
	}
	return nil
}

func applyExecuted(ctx context.Context, store Store, c *change) (bool, error) {
	return store.AnswerCall(ctx, c.Call.CallID, []byte(c.Answer))
}

func prepareNotExecuted(ctx context.Context, store Store, c *change) error {
	if err := prepareCall(ctx, store, c); err != nil {
		return err
	}

	if c.Call.Answer != nil {
		return fmt.Errorf("%w: the call has an answer, so it was executed; "+
			"if the answer is wrong, replace it", errRefused)
	}
	return nil
}

func applyNotExecuted(ctx context.Context, store Store, c *change) (bool, error) {
	return store.ForgetCall(ctx, c.Call.CallID)
}

// prepareCall sets c.Call, or returns an error if the call doesn't exist or may still be in
// progress.
func prepareCall(ctx context.Context, store Store, c *change) error {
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
		return fmt.Errorf("%w: a consumer may be making this call at the moment; try again in a minute", errRefused)
	}
	return nil
}
