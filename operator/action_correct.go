package operator

import (
	"context"
	"fmt"

	"github.com/watermill-idempotency/idempotency/internal/parked"
)

// filePlaceholder stands for a file that the user has yet to write.
const filePlaceholder = "FILE"

// correctAction replaces a parked event's payload. The CLI and the web UI get the new payload in
// different ways, so each sets and validates it on the prepared [correction] before executing the
// change.
var correctAction = action{
	Question: "Correct this event and retry it?",
	Consequence: "Only this handler will see the new payload, and the event will keep its ID and its place in line. " +
		"If the handler has already made an external call for this event, " +
		"don't change the fields that the call uses, or it may be made twice.",
	Button: "Save and retry",

	successText: "The correction was saved. " +
		"The event will be retried as soon as no earlier event with the same ordering key is parked.",
	auditPhrase: "corrected the payload",
	argsHelp:    parkedEventArgs,

	kind:    kindParked,
	prepare: prepareCorrect,
	apply:   applyCorrect,
}

func prepareCorrect(ctx context.Context, store reader, c *change) error {
	if err := prepareParkedEvent(ctx, store, c); err != nil {
		return err
	}

	payload, err := readCurrentPayload(ctx, store, c.Parked.ID)
	if err != nil {
		return err
	}
	c.Correction = &correction{before: payload, args: correctArgs(c.Parked, filePlaceholder)}

	if c.Parked.EventID == "" {
		c.Consequence = "This message has no event ID, so correcting it will only help " +
			"if the ID is read from the payload. Enter the ID that the producer intended. " +
			"Only this handler will see the new payload, and it will process the event after any newer ones."
	}

	c.warnOfFinalFailure(c.Parked.FinalWarning())
	return nil
}

// correctArgs returns the CLI's arguments for correcting an event with the payload in a file.
func correctArgs(event *parkedEvent, path string) []string {
	return []string{correctName, event.Name, event.numberArg(), path}
}

// readCurrentPayload returns the payload that the handler would get now, which may be an earlier
// correction.
func readCurrentPayload(ctx context.Context, store reader, number int64) ([]byte, error) {
	table, err := store.Parking()
	if err != nil {
		return nil, err
	}

	content, err := table.Content(ctx, number, maxCorrectionBytes)
	if err != nil {
		return nil, err
	}
	if content == nil {
		return nil, errNothingToChange
	}

	if content.PayloadBytes > maxCorrectionBytes {
		return nil, fmt.Errorf("%w: this payload is too large to correct (the limit is %d MiB); "+
			"change the handler to accept it instead", errRefused, maxCorrectionBytes/mebibyte)
	}

	if content.Correction != nil {
		return content.Correction, nil
	}
	return content.Payload, nil
}

func applyCorrect(ctx context.Context, store Store, c *change) (bool, error) {
	err := internalTable(store).Correct(ctx, parked.Correction{
		Name:     c.Parked.Name,
		ID:       c.Parked.ID,
		Payload:  c.Correction.after,
		Replaces: c.Correction.before,
	})
	if err != nil {
		return false, err
	}
	return true, nil
}
