package operator

import (
	"context"
	"fmt"
	"slices"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/tables/audit"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
	"github.com/watermill-idempotency/idempotency/parking"
)

// action changes an event, a call or a group. The page shows the exported fields.
type action struct {
	Question    string
	Consequence string
	Button      string
	// done is the notice after the change, and did follows the name of the user in its record.
	done, did   string
	NeedsAnswer bool
	// IsDiscard says that the action deletes messages, which nobody can undo.
	IsDiscard bool
	kind      kind
	// takes is the help text for the arguments. forGroup is the action that the command uses if the ID is that of a group.
	takes, forGroup string

	// read sets what c would change. It leaves c as it is if there is nothing to change.
	read  func(ctx context.Context, s Store, c *change) error
	apply applyFunc
}

// kind says what an action changes, and so what its ID means.
type kind uint8

const (
	kindEvent      kind = iota
	kindParked          // The ID is the number of a parked event.
	kindGroup           // A token limits the action to the events that the person saw.
	kindKey             // The action has both the number of a parked event and a token.
	kindSubscriber      // The action needs no ID, and changes all parked events.
	kindHandler         // The action needs no ID, and changes no event.
	kindCall
	kindOutbox
)

// applyFunc reports whether there was something to change.
type applyFunc func(ctx context.Context, s Store, c *change) (bool, error)

const (
	takesParked    = "a subscriber ID and the event ID, number or group of a parked event"
	takesOneParked = "a subscriber ID and the event ID or number of a parked event"
	takesGroup     = "a subscriber ID and a group of parked events"
	takesCall      = "the name and the operation key of a call"
)

var actions = map[string]action{
	"forget": {
		Question:    "Process this event again?",
		Consequence: "The next delivery runs the handler once more. The event then runs after those that have come since, so it may overwrite newer data. To keep the order, use the command forget --since. What the handler wrote the first time stays, so undo that first. Messages that it has not published yet are deleted.",
		Button:      "Process it again",
		done:        "The claim was deleted, so the next delivery runs the handler, after the events that have come since. Unless a replay brings the event, publish it again with the same event ID, or move it from the dead-letter queue back to its topic.",
		did:         "chose to process the event again",
		takes:       "a subscriber ID and the whole event ID of a processed event",
		read:        readRecord,
		apply: recorded(func(ctx context.Context, s Store, c *change) (bool, error) {
			return s.Forget(ctx, c.Record.Key)
		}),
	},
	"discard": {
		Question:    "Discard the messages of this event?",
		Consequence: "The messages that the handler returned are deleted and never published. The event stays processed.",
		Button:      "Discard the messages",
		done:        "The messages were deleted.",
		did:         "discarded the unpublished messages",
		IsDiscard:   true,
		takes:       "a subscriber ID and an event whose returned messages are not yet published; for a parked event, use discard-parked",
		read: func(ctx context.Context, s Store, c *change) error {
			err := readRecord(ctx, s, c)
			if c.Record != nil && len(c.Record.Produced) == 0 {
				c.Record = nil
			}
			return err
		},
		apply: recorded(func(ctx context.Context, s Store, c *change) (bool, error) {
			return true, s.DeleteProduced(ctx, []idempotency.Key{c.Record.Key})
		}),
	},
	"dismiss": {
		Question:    "Take this event off the list?",
		Consequence: "Only its error is deleted. If the event has to be processed, replay it first, and it leaves the list by itself.",
		Button:      "Take it off the list",
		done:        "The event was taken off the list.",
		did:         "took the event off the list",
		takes:       "a subscriber ID and the event ID or group of a failed event; a parked event leaves the list when its retry succeeds",
		forGroup:    "dismiss-group",
		read: func(ctx context.Context, s Store, c *change) error {
			failed, _, err := readFailed(ctx, s, c.ID, maxItems)
			for _, f := range failed {
				if f.SubscriberID == c.Of && f.EventID == c.ID {
					c.Failure = &f
				}
			}
			return err
		},
		apply: recorded(func(ctx context.Context, s Store, c *change) (bool, error) {
			return failureLogOf(s).ForgetFailure(ctx, c.Failure.Key)
		}),
	},
	"dismiss-group": {
		Question:    "Take these events off the list?",
		Consequence: "Only their errors are deleted. Events that fail from now on stay on the list.",
		Button:      "Take them off the list",
		done:        "Taken off the list:",
		did:         "took the event off the list with its group",
		takes:       "a subscriber ID and a group of failed events",
		kind:        kindGroup,
		read: func(ctx context.Context, s Store, c *change) error {
			failed, _, err := readFailed(ctx, s, "", maxItems)
			c.FailedGroup = inGroup(failed, c.Of, c.ID)
			return err
		},
		apply: dismissGroup,
	},
	"retry": {
		Question:    "Retry this event now?",
		Consequence: "A running instance passes it to the handler. If it succeeds, the events behind it follow.",
		Button:      "Retry it",
		done:        "The retry was requested.",
		did:         "retried the event",
		kind:        kindParked,
		takes:       takesParked,
		forGroup:    "retry-group",
		read: func(ctx context.Context, s Store, c *change) error {
			err := readParkedEvent(ctx, s, c)
			if err == nil && c.Parked != nil && !c.Parked.MayRetry() {
				return fmt.Errorf("%w: the event waits behind an earlier one with the same ordering key; fix and retry that one", errRefused)
			}
			return err
		},
		apply: applyToParked((*parking.Table).Retry),
	},
	"retry-group": {
		Question:    "Retry these events now?",
		Consequence: "A running instance passes them to the handler. If they succeed, the events behind them follow.",
		Button:      "Retry them",
		done:        "A retry was requested for",
		did:         "retried the event with its group",
		kind:        kindGroup,
		takes:       takesGroup,
		read:        readParkedGroup,
		apply:       followed(applyToGroup((*parking.Table).RetryGroup)),
	},
	"retry-all": {
		Question:    "Retry all parked events of this subscriber now?",
		Consequence: "A running instance passes them to the handler. Events with the same ordering key stay in order. If the handler committed only a part of its work for an event, that event is left out, because you must repair it first.",
		Button:      "Retry all",
		done:        "A retry was requested for",
		did:         "retried the event with all others",
		kind:        kindSubscriber,
		takes:       "a subscriber ID that has parked events; if status lists none for yours, no retry is needed",
		read:        readParkedName,
		apply:       followed(retryAll),
	},
	"discard-parked": {
		Question:    "Discard this event?",
		Consequence: "Its message is deleted and never processed, even in a replay. The events behind it go on without it. You cannot undo this.",
		Button:      "Discard it",
		done:        "The event was discarded.",
		did:         "discarded the event",
		IsDiscard:   true,
		kind:        kindParked,
		takes:       takesParked,
		forGroup:    "discard-group",
		read:        readParkedEvent,
		apply:       applyToParked((*parking.Table).Discard),
	},
	"discard-group": {
		Question:    "Discard these events?",
		Consequence: "The messages of all these events are deleted and never processed, even in a replay. The events behind them go on, and events that fail from now on stay parked. You cannot undo this. To keep a copy, first run the command group with --json.",
		Button:      "Discard them",
		done:        "Discarded:",
		did:         "discarded the event with its group",
		IsDiscard:   true,
		kind:        kindGroup,
		takes:       takesGroup,
		read:        readParkedGroup,
		apply:       applyToGroup((*parking.Table).DiscardGroup),
	},
	"discard-key": {
		Consequence: "The messages of all these events are deleted and never processed, even in a replay. Those behind the first were never tried, and may be healthy. Events that are parked from now on stay. You cannot undo this. To keep a copy, first run the command export.",
		Button:      "Discard them",
		done:        "Discarded:",
		did:         "discarded the event with the others of its ordering key",
		IsDiscard:   true,
		kind:        kindKey,
		takes:       takesOneParked,
		read:        readKey,
		apply:       discardKey,
	},
	"correct": {
		Question:    "Correct this event and retry it?",
		Consequence: "Only this handler gets the new payload. The event keeps its ID and its place in the order. If the handler has already made a call, keep the fields that went into it, or the call may be made twice.",
		Button:      "Save and retry",
		done:        "The correction was saved. The event runs as soon as no earlier one with its ordering key is parked.",
		did:         "corrected the payload",
		kind:        kindParked,
		takes:       takesOneParked,
		read:        readCorrection,
		apply:       applyCorrection,
	},
	"skip": {
		Question:    "Skip this event?",
		Consequence: "The event then has no effect in this handler, unless you choose Process again (the command forget) and it is sent again. A call that the handler has already made is not undone.",
		Button:      "Skip it",
		done:        "The event is skipped. Its deliveries are acked without running the handler.",
		did:         "skipped the event",
		IsDiscard:   true,
		takes:       "a subscriber ID and a whole event ID",
		read:        readSkip,
		apply:       applySkip,
	},
	"pause": {
		Question:    "Pause this handler?",
		Consequence: "Each instance with the option WithPause stops it within seconds, and keeps it stopped through restarts. Running events finish, and the outbox goes on. Other events wait, so resume the handler before the broker deletes them.",
		Button:      "Pause it",
		done:        "The pause is stored. Instances with WithPause obey it within seconds.",
		did:         "set a pause",
		kind:        kindHandler,
		takes:       "a subscriber ID",
		read:        readPause,
		apply:       recorded(applyPause),
	},
	"resume": {
		Question:    "Resume this handler?",
		Consequence: "All instances start it within seconds. If somebody is repairing its data, let them finish first, including any rewind that they need.",
		Button:      "Resume it",
		done:        "The handler with exactly this subscriber ID is resumed. Running instances start it within seconds.",
		did:         "ended the pause",
		kind:        kindHandler,
		takes:       "the subscriber ID of a paused handler",
		read:        readResume,
		apply:       recorded(applyResume),
	},
	"discard-outbox": {
		Question:    "Discard this message?",
		Consequence: "It is deleted, and the messages behind it go on without it. If an instance is sending it at this moment, it may still arrive. You cannot undo this. To keep a copy, first run the command outbox with --json.",
		Button:      "Discard it",
		done:        "The message was discarded.",
		did:         "discarded the message from the outbox",
		IsDiscard:   true,
		kind:        kindOutbox,
		takes:       "the name of an outbox and the number of a message in it",
		read:        readOutboxChange,
		apply:       discardFromOutbox,
	},
	"executed": {
		Question:    "Was this call executed?",
		Consequence: "The handler continues with the answer that you enter. Look it up at the other service first.",
		Button:      "It was executed",
		done:        "The answer was saved. Now retry the events that wait for it, or replay them from the dead-letter queue.",
		did:         "entered the answer of the call",
		NeedsAnswer: true,
		kind:        kindCall,
		takes:       takesCall,
		read:        readCall,
		apply: recorded(func(ctx context.Context, s Store, c *change) (bool, error) {
			return s.AnswerCall(ctx, c.Call.CallID, []byte(c.Answer))
		}),
	},
	"not-executed": {
		Question:    "Was this call not executed?",
		Consequence: "The next delivery makes the call again. If it was executed after all, it happens twice, so look it up at the other service first.",
		Button:      "It was not executed",
		done:        "The next delivery makes the call again. Now retry the events that wait for it, or replay them from the dead-letter queue.",
		did:         "marked the call as not executed",
		kind:        kindCall,
		takes:       takesCall,
		read:        readCall,
		apply: recorded(func(ctx context.Context, s Store, c *change) (bool, error) {
			return s.ForgetCall(ctx, c.Call.CallID)
		}),
	},
}

func (a action) isForMany() bool { return a.hasToken() || a.kind == kindSubscriber }

func (a action) hasToken() bool { return a.kind == kindGroup || a.kind == kindKey }

func (a action) needsID() bool { return a.kind != kindSubscriber && a.kind != kindHandler }

// notice says what the action did to a number of events.
func (a action) notice(events int64) string {
	if a.isForMany() {
		return a.done + " " + display.Plural(events, "event") + "."
	}
	return a.done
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

func readParkedEvent(ctx context.Context, s Store, c *change) error {
	return onParking(s, func(table *parking.Table) error {
		e, err := findParked(ctx, table, parseNumber(c.ID))
		if e == nil || !e.isOf(c.Of) {
			return err
		}
		c.Parked = e
		return e.readDetails(ctx, table, 0)
	})
}

func readParkedGroup(ctx context.Context, s Store, c *change) error {
	return onParking(s, func(table *parking.Table) (err error) {
		if c.ParkedGroup, err = findParkedGroup(ctx, s, table, c.Of, c.ID); c.ParkedGroup != nil {
			c.Of = c.ParkedGroup.Name
		}
		return err
	})
}

func readParkedName(ctx context.Context, s Store, c *change) error {
	return onParking(s, func(table *parking.Table) (err error) {
		if c.Of, err = nameOf(ctx, table, c.Of); err != nil {
			return err
		}
		stats, err := table.Stats(ctx)
		if i := slices.IndexFunc(stats, func(p parking.Stats) bool { return p.Name == c.Of && p.Events > 0 }); i >= 0 {
			c.Parking = &stats[i]
		}
		return err
	})
}

func applyToParked(do func(*parking.Table, context.Context, ...int64) (int64, error)) applyFunc {
	return func(ctx context.Context, s Store, c *change) (bool, error) {
		table, err := parking.TableOf(s)
		if err == nil {
			c.events, err = do(table, ctx, c.Parked.ID)
		}
		return c.events > 0, err
	}
}

func applyToGroup(do func(*parking.Table, context.Context, string) (int64, error)) applyFunc {
	return func(ctx context.Context, s Store, c *change) (bool, error) {
		table, err := parking.TableOf(s)
		if err == nil {
			c.events, err = do(table, ctx, c.token)
		}
		return c.events > 0, err
	}
}

func retryAll(ctx context.Context, s Store, c *change) (bool, error) {
	table, err := parking.TableOf(s)
	if err == nil {
		c.events, err = table.RetryAll(ctx, c.Of)
	}
	if err == nil && c.events == 0 {
		err = fmt.Errorf("%w: no event is left, except half-committed ones; repair and retry those one by one", errRefused)
	}
	return c.events > 0, err
}

// followed notes when a retry begins, so that the page can say how it ends.
func followed(retry applyFunc) applyFunc {
	return func(ctx context.Context, s Store, c *change) (bool, error) {
		progress, err := innerTable(s).Progress(ctx, c.Of, 0)
		if err != nil {
			return false, err
		}
		c.since = progress.Now
		return retry(ctx, s, c)
	}
}

func dismissGroup(ctx context.Context, s Store, c *change) (bool, error) {
	for _, f := range c.FailedGroup.seenWith(c.token) {
		existed, err := failureLogOf(s).ForgetFailure(ctx, f.Key)
		if err != nil {
			return false, err
		}
		if existed {
			c.events++
			record(ctx, s, f.EventID, audit.Subject{SubscriberID: f.SubscriberID, EventID: f.EventID})
		}
	}
	return c.events > 0, nil
}
