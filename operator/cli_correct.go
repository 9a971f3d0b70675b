package operator

import (
	"context"
	"fmt"
	"io"
	"os"
)

// runCorrect replaces a parked event's payload with the contents of a file.
func (c *cli) runCorrect(ctx context.Context, req changeRequest, path string) error {
	payload, err := c.readPayloadFile(path)
	if err != nil {
		return err
	}

	prepared, err := c.resolveChange(ctx, req)
	if err != nil {
		return err
	}

	prepared.Correction.args = correctArgs(prepared.Parked, path)
	if c.flags.exact {
		prepared.Correction.setExact(payload)
	} else {
		prepared.Correction.setEdited(payload)
	}
	if err := prepared.Correction.validate(maxCorrectionBytes); err != nil {
		return err
	}

	return c.confirmAndExecute(ctx, req, prepared)
}

func (c *cli) readPayloadFile(path string) ([]byte, error) {
	if path == stdinPath {
		if !c.flags.yes || c.in == nil {
			return nil, fmt.Errorf("%w: standard input can't be used for both the payload "+
				"and the confirmation prompt; pass a file instead, so that you can review the changes first",
				errRefused)
		}
		return readUpToLimit(c.in)
	}

	file, err := os.Open(path) //nolint:gosec // Users may name any file.
	if err != nil {
		return nil, fmt.Errorf("%w: %w; pass the path of a file that contains the new payload", errRefused, err)
	}
	defer func() { _ = file.Close() }() // The file is only read, so closing it can't lose data.

	return readUpToLimit(file)
}

// readUpToLimit reads one byte more than a correction may have, so that an oversized payload fails
// validation instead of being truncated.
func readUpToLimit(r io.Reader) ([]byte, error) {
	payload, err := io.ReadAll(io.LimitReader(r, maxCorrectionBytes+1))
	if err != nil {
		return nil, fmt.Errorf("%w: %w", errRefused, err)
	}
	return payload, nil
}
