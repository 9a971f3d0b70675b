package parkedevents

import (
	"encoding/base64"
	"encoding/json"
	"strconv"

	"github.com/watermill-idempotency/idempotency/internal/parked"
)

// decodeNotes decodes an event's "context" column. It ignores invalid JSON, so that the event can
// still be shown and discarded. Each retry of the event logs the problem.
func decodeNotes(encoded []byte) parked.Notes {
	var notes parked.Notes
	_ = json.Unmarshal(encoded, &notes)
	return notes
}

// withRevision returns the encoded notes with a field that makes them differ from every earlier
// version. Nothing reads the field, and it doesn't count toward the event's size.
func withRevision(notes []byte, revision int64) []byte {
	fields := decodeFields(notes)
	fields["overtaken"] = strconv.AppendInt(nil, revision, 10)
	encoded, _ := json.Marshal(fields) // can't fail for values that were just decoded
	return encoded
}

func decodeFields(notes []byte) map[string]json.RawMessage {
	var fields map[string]json.RawMessage
	_ = json.Unmarshal(notes, &fields) // unreadable notes aren't worth keeping
	if fields == nil {
		fields = make(map[string]json.RawMessage)
	}
	return fields
}

// withCorrection returns the encoded notes with [parked.Notes.Correction] set to payload. It keeps
// all other fields, including any that only a later release knows.
func withCorrection(notes, payload []byte) []byte {
	fields := decodeFields(notes)
	delete(fields, "correction")
	others, _ := json.Marshal(fields) // can't fail for values that were just decoded

	// Write the correction by hand, because encoding/json would make several copies of a large
	// payload.
	size := base64.StdEncoding.EncodedLen(len(payload)) + len(others) + len(`"correction":"",`)
	encoded := make([]byte, 0, size)
	encoded = append(encoded, `{"correction":"`...)
	encoded = base64.StdEncoding.AppendEncode(encoded, payload)
	encoded = append(encoded, '"')
	if len(fields) > 0 {
		encoded = append(encoded, ',')
	}

	afterOpeningBrace := others[1:]
	return append(encoded, afterOpeningBrace...)
}
