package operator

import "encoding/json"

// This file removes all contents for --no-payloads. Parked messages and those of outboxes need no step, because they are not read.

// hidden stands for a content that a person may not see.
const hidden = "(hidden)"

func (c call) withoutContents() call {
	for _, content := range []*json.RawMessage{&c.Request, &c.Answer, &c.Example} {
		if *content != nil {
			*content = json.RawMessage(`"` + hidden + `"`)
		}
	}
	return c
}

func (s *status) hideContents() {
	for i, c := range s.UncertainCalls {
		s.UncertainCalls[i] = c.withoutContents()
	}
}

func (f *found) hideContents() {
	f.Open.hideContents()
	for i, c := range f.Calls {
		f.Calls[i] = c.withoutContents()
	}
	for _, r := range f.Records {
		for _, msg := range r.Produced {
			msg.Metadata, msg.Payload = nil, nil
		}
	}
}

// shown returns a change as the command may print and log it.
func (c *command) shown(change *change) *change {
	if !c.hidesPayloads {
		return change
	}
	copied := *change
	if copied.Correction = nil; change.Call != nil {
		call := change.Call.withoutContents()
		copied.Call = &call
	}
	return &copied
}
