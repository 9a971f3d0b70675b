package idempotencytest

import (
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"

	"github.com/watermill-idempotency/idempotency/idempotencytest/internal/scratch"
)

// payloadFields maps a path, such as "topic:orders.items.price", to the sorted values that a run's
// published messages have there. JSON payloads are split into fields so that ignoring a timestamp
// doesn't hide the field next to it. Any other payload is a single value.
type payloadFields map[string][]string

func payloadFieldsOf(r *run) payloadFields {
	fields := make(payloadFields)
	for _, msg := range withoutDuplicates(r.published) {
		fields.add("topic:"+msg.topic, decodePayload(msg.payload))
	}

	for _, values := range fields {
		slices.Sort(values)
	}
	return fields
}

// decodePayload returns the decoded value of a JSON payload, and any other payload unchanged.
func decodePayload(payload string) any {
	if !json.Valid([]byte(payload)) {
		return payload
	}

	decoder := json.NewDecoder(strings.NewReader(payload))
	decoder.UseNumber()

	var value any
	_ = decoder.Decode(&value) // Valid JSON always decodes.
	return value
}

// add records value and everything nested in it. The shape of an object or array goes under
// "path.*", so that an extra field or element counts as a difference.
func (f payloadFields) add(path string, value any) {
	shapePath := path + ".*"

	switch v := value.(type) {
	case map[string]any:
		for name, field := range v {
			f.add(path+"."+name, field)
		}
		f[shapePath] = append(f[shapePath], fmt.Sprintf("fields %q", slices.Sorted(maps.Keys(v))))

	case []any:
		for _, element := range v {
			f.add(path, element)
		}
		f[shapePath] = append(f[shapePath], fmt.Sprintf("%d elements", len(v)))

	case string:
		f[path] = append(f[path], strconv.Quote(v))

	default:
		f[path] = append(f[path], fmt.Sprint(v))
	}
}

// diffPayloads compares the payload fields that aren't ignored. It looks only at the paths in want,
// because the others may have random names.
func (t *crashTest) diffPayloads(want, got *run) []scratch.Difference {
	wantFields := payloadFieldsOf(want)
	gotFields := payloadFieldsOf(got)

	var diffs []scratch.Difference
	for _, path := range slices.Sorted(maps.Keys(wantFields)) {
		if !t.ignored[path] && !slices.Equal(wantFields[path], gotFields[path]) {
			diffs = append(diffs, scratch.Difference{Name: path, Missing: wantFields[path], Extra: gotFields[path]})
		}
	}
	return diffs
}

// learnPayloadFields ignores the payload fields that differ between two runs of the same scenario.
func (t *crashTest) learnPayloadFields(a, b *run) {
	for _, diff := range t.diffPayloads(a, b) {
		t.ignored[diff.Name] = true
	}
}
