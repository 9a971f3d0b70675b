package cli

import (
	"encoding/json"

	"github.com/watermill-idempotency/idempotency/operator/internal/change"
	"github.com/watermill-idempotency/idempotency/operator/internal/report"
)

// printable returns a change as the CLI may print and log it. With --no-payloads, that's a redacted
// copy, since executing the change still needs the original.
func (c *cli) printable(original *change.Change) *change.Change {
	if !c.flags.noPayloads {
		return original
	}

	redacted := *original
	redacted.Correction = nil
	if original.Call != nil {
		redactedCall := redactCall(*original.Call)
		redacted.Call = &redactedCall
	}
	return &redacted
}

// redactLookup removes what --no-payloads hides. Parked events and outbox messages need no
// redaction, because their contents aren't read in the first place.
func redactLookup(result *report.Result) {
	redactCalls(result.Calls)
	redactCalls(result.Lists.UncertainCalls)

	for _, record := range result.Records {
		for _, msg := range record.Produced {
			msg.Metadata = nil
			msg.Payload = nil
		}
	}
}

func redactCalls(calls []report.Call) {
	for i, c := range calls {
		calls[i] = redactCall(c)
	}
}

func redactCall(c report.Call) report.Call {
	c.Request = redactJSON(c.Request)
	c.Answer = redactJSON(c.Answer)
	c.Example = redactJSON(c.Example)
	return c
}

// redactJSON keeps nil as it is, so that an unanswered call still looks unanswered.
func redactJSON(content json.RawMessage) json.RawMessage {
	if content == nil {
		return nil
	}
	return json.RawMessage(`"` + report.HiddenText + `"`)
}
