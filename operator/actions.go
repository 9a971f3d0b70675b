package operator

import (
	"context"

	"github.com/watermill-idempotency/idempotency"
)

// action changes one event or one call. The page shows the exported fields.
type action struct {
	Question    string
	Consequence string
	Button      string
	done        string
	NeedsAnswer bool

	// read sets what c would change. It leaves c as it is if there is nothing to change.
	read func(ctx context.Context, s Store, c *change) error
	// apply reports whether there was something to change.
	apply func(ctx context.Context, s Store, c *change) (bool, error)
}

var actions = map[string]action{
	"forget": {
		Question:    "Process this event again?",
		Consequence: "The next delivery runs the handler once more. What the handler wrote the first time stays, so undo that first. Messages that it has not published yet are deleted.",
		Button:      "Process it again",
		done:        "The event was made new. To get it delivered, publish it again, or move it from the dead-letter queue back to its topic.",
		read:        readRecord,
		apply: func(ctx context.Context, s Store, c *change) (bool, error) {
			return s.Forget(ctx, c.Record.Key)
		},
	},
	"discard": {
		Question:    "Discard the messages of this event?",
		Consequence: "The messages that the handler returned are deleted and never published. The event stays processed.",
		Button:      "Discard the messages",
		done:        "The messages were deleted.",
		read: func(ctx context.Context, s Store, c *change) error {
			err := readRecord(ctx, s, c)
			if c.Record != nil && len(c.Record.Produced) == 0 {
				c.Record = nil
			}
			return err
		},
		apply: func(ctx context.Context, s Store, c *change) (bool, error) {
			return true, s.DeleteProduced(ctx, []idempotency.Key{c.Record.Key})
		},
	},
	"dismiss": {
		Question:    "Take this event off the list?",
		Consequence: "Only its error is deleted. If the event has to be processed, replay it first, and it leaves the list by itself.",
		Button:      "Take it off the list",
		done:        "The event was taken off the list.",
		read: func(ctx context.Context, s Store, c *change) error {
			failed, _, err := readFailed(ctx, s, c.ID, maxItems)
			for _, f := range failed {
				if f.SubscriberID == c.Of && f.EventID == c.ID {
					c.Failure = &f
				}
			}
			return err
		},
		apply: func(ctx context.Context, s Store, c *change) (bool, error) {
			return s.(idempotency.FailureLog).ForgetFailure(ctx, c.Failure.Key) //nolint:forcetypeassert // read had a failure from it
		},
	},
	"executed": {
		Question:    "Was this call executed?",
		Consequence: "The handler continues with the answer that you enter. Look it up at the other service first.",
		Button:      "It was executed",
		done:        "The answer was saved. Now move the events that wait for it from the dead-letter queue back to their topics.",
		NeedsAnswer: true,
		read:        readCall,
		apply: func(ctx context.Context, s Store, c *change) (bool, error) {
			return s.AnswerCall(ctx, c.Call.CallID, []byte(c.Answer))
		},
	},
	"not-executed": {
		Question:    "Was this call not executed?",
		Consequence: "The next delivery makes the call again. If it was executed after all, it happens twice, so look it up at the other service first.",
		Button:      "It was not executed",
		done:        "The next delivery makes the call again. Now move the events that wait for it from the dead-letter queue back to their topics.",
		read:        readCall,
		apply: func(ctx context.Context, s Store, c *change) (bool, error) {
			return s.ForgetCall(ctx, c.Call.CallID)
		},
	},
}

func readRecord(ctx context.Context, s Store, c *change) (err error) {
	c.Record, err = s.Lookup(ctx, idempotency.Key{SubscriberID: c.Of, EventID: c.ID})
	return err
}

func readCall(ctx context.Context, s Store, c *change) error {
	record, err := s.LookupCall(ctx, idempotency.CallID{Name: c.Of, Key: c.ID})
	if err != nil || record == nil {
		return err
	}
	calls := []call{newCall(*record)}
	// The error is ignored, because the call can be settled without its failed events.
	failed, _, _ := readFailed(ctx, s, "", maxItems)
	attach(calls, failed)
	c.Call = &calls[0]
	return nil
}
