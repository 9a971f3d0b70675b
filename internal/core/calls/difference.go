package calls

import (
	"bytes"
	"cmp"
	"encoding/json"
	"fmt"
	"reflect"
	"strings"

	"github.com/watermill-idempotency/idempotency/internal/core/canonical"
	"github.com/watermill-idempotency/idempotency/internal/fault"
)

// erasedRequest is what remains of a request once its personal data has been erased with the
// statements in docs/tables.md.
const erasedRequest = `"erased"`

// isSameRequest compares two JSON requests by value, because different versions of Go encode the
// same request differently.
func isSameRequest(a, b []byte) bool {
	return bytes.Equal(a, b) || bytes.Equal(canonical.JSON(a), canonical.JSON(b))
}

func differsOnlyInEncoding(a, b []byte) bool {
	return !bytes.Equal(a, b) && isSameRequest(a, b)
}

// requestMismatchError returns the error for a call whose operation key was saved with a different
// request. The error is logged and stored, so it names the field that differs but contains no data
// from either request.
func requestMismatchError(saved []byte, call *Pending) error {
	problem := fault.OtherRequestText
	if string(saved) == erasedRequest {
		problem += ", or " + fault.ErasedRequestText
		return fault.Refusal(problem + "; discard this event if it only repeats the earlier call")
	}

	path := diffPath(call.RequestType, canonical.JSON(saved), canonical.JSON(call.Request))
	if path != "" {
		problem += " (the requests differ at $" + path + ")"
	}

	const fix = "; the handler must build the same request every time, " +
		"so derive any IDs and timestamps from the message"
	return fault.Refusal(problem + fix)
}

// diffPath returns the path to the first field in which two JSON values of type t differ, such as
// ".items[2].id". The path is empty if the difference can't be narrowed down.
//
// The keys of a JSON object can be data, such as email addresses. All names therefore come from the
// type, and the path stops at a map or an interface.
func diffPath(t reflect.Type, a, b []byte) string {
	if t == nil {
		return ""
	}

	switch t.Kind() { //nolint:exhaustive // The other kinds have no parts that are safe to name.
	case reflect.Pointer:
		return diffPath(t.Elem(), a, b)
	case reflect.Struct:
		return structDiffPath(t, a, b)
	case reflect.Slice, reflect.Array:
		return arrayDiffPath(t.Elem(), a, b)
	default:
		return ""
	}
}

func structDiffPath(t reflect.Type, a, b []byte) string {
	var fieldsA, fieldsB map[string]json.RawMessage
	if err := json.Unmarshal(a, &fieldsA); err != nil {
		return ""
	}
	if err := json.Unmarshal(b, &fieldsB); err != nil {
		return ""
	}
	if fieldsA == nil || fieldsB == nil {
		return ""
	}

	for _, field := range reflect.VisibleFields(t) {
		tagName, _, _ := strings.Cut(field.Tag.Get("json"), ",")
		name := cmp.Or(tagName, field.Name)

		if !bytes.Equal(fieldsA[name], fieldsB[name]) {
			return "." + name + diffPath(field.Type, fieldsA[name], fieldsB[name])
		}
	}
	return ""
}

func arrayDiffPath(elemType reflect.Type, a, b []byte) string {
	var elemsA, elemsB []json.RawMessage
	if err := json.Unmarshal(a, &elemsA); err != nil {
		return ""
	}
	if err := json.Unmarshal(b, &elemsB); err != nil {
		return ""
	}
	if len(elemsA) != len(elemsB) {
		return ""
	}

	for i := range elemsA {
		if !bytes.Equal(elemsA[i], elemsB[i]) {
			return fmt.Sprintf("[%d]%s", i, diffPath(elemType, elemsA[i], elemsB[i]))
		}
	}
	return ""
}
