package operator

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"

	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
)

const (
	mebibyte = 1 << 20

	// maxCorrectionBytes is the size of the largest payload that can be corrected.
	maxCorrectionBytes = 16 * mebibyte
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
	if c.Parked == nil {
		return errNothingToChange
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
	if content == nil {
		if err != nil {
			return nil, err
		}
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

// correction is a parked event's payload before and after the user's edit.
type correction struct {
	before []byte
	after  []byte

	// isExact is true if the user wants the bytes saved as they are, even if they look like a
	// mistake.
	isExact bool

	// editorProblem describes a change that the user's editor seems to have made unasked, if any.
	editorProblem string
}

// setEdited sets the new payload, allowing for what editors do to text. See [cleanEdited].
func (c *correction) setEdited(payload []byte) {
	c.after, c.editorProblem = cleanEdited(payload, c.before)
}

// setExact sets the new payload byte for byte.
func (c *correction) setExact(payload []byte) {
	c.after = payload
	c.isExact = true
}

// Difference returns the changed lines, with a few lines of context.
func (c *correction) Difference() []display.DiffLine {
	return display.Diff(c.before, c.after)
}

// validate returns an error if the new payload shouldn't be saved.
func (c *correction) validate(maxBytes int) error {
	switch {
	case len(c.after) == 0:
		return fmt.Errorf("%w: the new payload is empty; enter the whole corrected payload", errRefused)
	case len(c.after) > maxBytes:
		return fmt.Errorf("%w: the new payload is above the limit of %d MiB; shorten it", errRefused, maxBytes/mebibyte)
	case bytes.Equal(c.after, c.before):
		return fmt.Errorf("%w: the new payload is the same as the old one; edit it, or retry the event", errRefused)
	case c.isExact:
		return nil
	case c.editorProblem != "":
		return fmt.Errorf("%w: the new payload %s, or use the command correct with --exact if you mean these bytes",
			errRefused, c.editorProblem)
	default:
		return c.checkStillJSON()
	}
}

// checkStillJSON refuses an edit that introduces a syntax error into a JSON payload.
func (c *correction) checkStillJSON() error {
	if !json.Valid(c.before) {
		return nil
	}

	// Unlike json.Valid, Unmarshal says where the syntax error is. Its other errors don't matter
	// here.
	err := json.Unmarshal(c.after, new(struct{}))
	var syntaxErr *json.SyntaxError
	if !errors.As(err, &syntaxErr) {
		return nil
	}

	beforeError := c.after[:max(syntaxErr.Offset-1, 0)]
	line := 1 + bytes.Count(beforeError, []byte("\n"))
	return fmt.Errorf("%w: the old payload is JSON, but the new one is not; correct line %d: %w",
		errRefused, line, syntaxErr)
}
