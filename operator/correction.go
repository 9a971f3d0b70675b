package operator

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"

	"github.com/watermill-idempotency/idempotency/internal/core/cmdline"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
)

const (
	mebibyte = 1 << 20

	// maxCorrectionBytes is the size of the largest payload that can be corrected.
	maxCorrectionBytes = 16 * mebibyte
)

// correction is a parked event's payload before and after the user's edit.
type correction struct {
	before []byte
	after  []byte

	// isExact is true if the user wants the bytes saved as they are, even if they look like a
	// mistake.
	isExact bool

	// editorProblem describes a change that the user's editor seems to have made unasked, if any.
	editorProblem string

	// args are the arguments with which the CLI would make this correction.
	args []string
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

// Diff returns the changed lines, with a few lines of context.
func (c *correction) Diff() []display.DiffLine {
	return display.Diff(c.before, c.after)
}

// validate returns an error if the new payload shouldn't be saved.
func (c *correction) validate(maxBytes int) error {
	switch {
	case len(c.after) == 0:
		return fmt.Errorf("%w: the new payload is empty; enter the complete corrected payload", errRefused)
	case len(c.after) > maxBytes:
		return fmt.Errorf("%w: the new payload is larger than the limit of %d MiB", errRefused, maxBytes/mebibyte)
	case bytes.Equal(c.after, c.before):
		return fmt.Errorf("%w: the new payload is the same as the old one; edit the payload, or just retry the event",
			errRefused)
	case c.isExact:
		return nil
	case c.editorProblem != "":
		return fmt.Errorf(`%w: the new payload %s, or run "%s" to save it as is`,
			errRefused, c.editorProblem, c.exactCommand())
	default:
		return c.checkStillJSON()
	}
}

func (c *correction) exactCommand() string {
	// Standard input can't hold both the payload and the confirmation.
	if c.args[len(c.args)-1] == stdinPath {
		return cmdline.FormatWithFlags(c.args, "--exact", "--yes")
	}
	return cmdline.FormatWithFlags(c.args, "--exact")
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
	return fmt.Errorf("%w: the new payload is no longer valid JSON; fix line %d: %w",
		errRefused, line, syntaxErr)
}
