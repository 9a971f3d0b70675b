package operator

import (
	"encoding/json"
	"maps"
	"slices"
	"strings"
	"unicode/utf8"

	"github.com/watermill-idempotency/idempotency/operator/internal/display"
)

// AnswerHint tells the user which fields a call's answer needs.
func (c *change) AnswerHint() string {
	if !c.NeedsAnswer {
		return ""
	}

	if c.Call.Example == nil {
		return "Use the JSON field names of this call's result type, " +
			"which you'll find where the idempotency.Call is declared. " +
			"The handler will get a zero value for any field that you misspell or leave out."
	}
	return "Use the same fields as this example, which is the response to another call with the same name. " +
		"The handler will get a zero value for any field that you misspell or leave out."
}

// HasMalformedAnswer reports whether the action needs an answer, and the user entered something
// other than JSON in UTF-8.
func (c *change) HasMalformedAnswer() bool {
	if !c.NeedsAnswer {
		return false
	}
	return !json.Valid([]byte(c.Answer)) || !utf8.ValidString(c.Answer)
}

// AnswerProblem completes the sentence "The answer ...", or returns "" if the answer looks right.
//
// A misspelled field would silently reach the handler as a zero value. The call's result type isn't
// available here, so the fields are compared with the answer to another call that has the same
// name.
func (c *change) AnswerProblem() string {
	answer := []byte(c.Answer)

	if c.HasMalformedAnswer() {
		if problem := encodingProblem(answer, nil); problem != "" {
			return problem
		}
		return `isn't valid JSON; enter the call's result, such as {"id": "ch_1"}`
	}

	if !c.NeedsAnswer || c.Call.Example == nil {
		return ""
	}
	return fieldMismatch(answer, c.Call.Example)
}

// fieldMismatch describes how the fields of two JSON documents differ, or returns "".
func fieldMismatch(answer, example []byte) string {
	entered := jsonFields(answer)
	expected := jsonFields(example)

	missing := filter(expected, func(name string) bool { return !slices.Contains(entered, name) })
	extra := filter(entered, func(name string) bool { return !slices.Contains(expected, name) })

	var parts []string
	if len(missing) > 0 {
		parts = append(parts, "is missing "+strings.Join(missing, ", "))
	}
	if len(extra) > 0 {
		parts = append(parts, "has "+strings.Join(extra, ", "))
	}

	if len(parts) == 0 {
		return ""
	}
	return strings.Join(parts, " and ") + ", unlike the responses to other calls with this name"
}

// jsonFields returns the quoted names of a JSON object's fields. Nested fields look like
// "card.brand".
func jsonFields(document []byte) []string {
	// Invalid JSON leaves value nil, and so has no fields.
	var value any
	_ = json.Unmarshal(document, &value)

	return appendFields(nil, "", value)
}

func appendFields(names []string, prefix string, value any) []string {
	object, ok := value.(map[string]any)
	if !ok {
		return names
	}

	for _, name := range slices.Sorted(maps.Keys(object)) {
		names = append(names, `"`+display.Line(prefix+name)+`"`)
		names = appendFields(names, prefix+name+".", object[name])
	}
	return names
}
