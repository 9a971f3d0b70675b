package operator

import (
	"context"
	"fmt"

	"github.com/watermill-idempotency/idempotency/internal/parked"
)

// correctAction replaces a parked event's payload. The CLI and the web UI get the new payload in
// different ways, so each sets and validates it on the prepared [correction] before executing the
// change.
var correctAction = action{
	Question: "Correct this event and retry it?",
	Consequence: "Only this handler gets the new payload. The event keeps its ID and its place in the order. " +
		"If the handler has already made a call, keep the fields that went into it, or the call may be made twice.",
	Button: "Save and retry",

	successText: "The correction was saved. " +
		"The event runs as soon as no earlier one with its ordering key is parked.",
	auditPhrase: "corrected the payload",
	argsHelp:    parkedEventArgs,

	kind:    kindParked,
	prepare: prepareCorrect,
	apply:   applyCorrect,
}

func prepareCorrect(ctx context.Context, store Store, c *change) error {
	if err := prepareParkedEvent(ctx, store, c); err != nil {
		return err
	}

	payload, err := readCurrentPayload(ctx, store, c.Parked.ID)
	if err != nil {
		return err
	}
	c.Correction = &correction{before: payload}

	if c.Parked.EventID == "" {
		c.Consequence = "This message has no event ID, so a correction helps only if the ID comes from the payload. " +
			"Enter the ID that the producer meant. " +
			"Only this handler gets the new payload, after the events that have come since."
	}
	return nil
}

// readCurrentPayload returns the payload that the handler would get now, which may be an earlier
// correction.
func readCurrentPayload(ctx context.Context, store Store, number int64) ([]byte, error) {
	content, err := internalTable(store).Content(ctx, number, maxCorrectionBytes)
	if err != nil {
		return nil, err
	}
	if content == nil {
		return nil, errNothingToChange
	}

	if content.PayloadBytes > maxCorrectionBytes {
		return nil, fmt.Errorf("%w: the stored payload is above the limit of %d MiB; "+
			"let the handler tolerate its fault", errRefused, maxCorrectionBytes/mebibyte)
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
