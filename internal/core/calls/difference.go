package calls

// This file explains how two requests with one operation key differ. The error is logged and stored, so it must contain none of their data.

import (
	"bytes"
	"cmp"
	"encoding/json"
	"fmt"
	"reflect"
	"strings"

	"github.com/watermill-idempotency/idempotency/internal/core/canonical"
	"github.com/watermill-idempotency/idempotency/internal/core/fault"
)

// erased is what the statements of docs/tables.md leave of a request with personal data.
const erased = `"erased"`

// refuseRequest returns the error for a call whose operation key was saved with another request.
func refuseRequest(saved []byte, call *Pending) error {
	problem := fault.OtherRequestText
	if string(saved) == erased {
		return fault.Refusal(problem + ", or " + fault.ErasedRequestText + "; discard the event if it repeats that call")
	}
	if path := difference(call.RequestType, canonical.JSON(saved), canonical.JSON(call.Request)); path != "" {
		problem += ", which differs in $" + path
	}
	return fault.Refusal(problem + "; the request must be the same in each run, so derive its IDs and times from the message")
}

// difference returns the path to the first field in which two JSON values of type t differ, such as ".items[2].id". The path is empty
// if it can name no part of them.
//
// The keys of a JSON object may be data, such as email addresses. So all names come from the type, and the path ends at a map or an interface.
func difference(t reflect.Type, a, b []byte) (path string) {
	if t == nil {
		return ""
	}
	switch t.Kind() { //nolint:exhaustive // The other kinds have no parts that are safe to name.
	case reflect.Pointer:
		return difference(t.Elem(), a, b)
	case reflect.Struct:
		return differentField(t, a, b)
	case reflect.Slice, reflect.Array:
		return differentElement(t.Elem(), a, b)
	}
	return ""
}

func differentField(t reflect.Type, a, b []byte) (path string) {
	var inA, inB map[string]json.RawMessage
	if json.Unmarshal(a, &inA) != nil || json.Unmarshal(b, &inB) != nil || inA == nil || inB == nil {
		return ""
	}
	for _, field := range reflect.VisibleFields(t) {
		tag, _, _ := strings.Cut(field.Tag.Get("json"), ",")
		if name := cmp.Or(tag, field.Name); !bytes.Equal(inA[name], inB[name]) {
			return "." + name + difference(field.Type, inA[name], inB[name])
		}
	}
	return ""
}

func differentElement(t reflect.Type, a, b []byte) (path string) {
	var inA, inB []json.RawMessage
	if json.Unmarshal(a, &inA) != nil || json.Unmarshal(b, &inB) != nil || len(inA) != len(inB) {
		return ""
	}
	for i := range inA {
		if !bytes.Equal(inA[i], inB[i]) {
			return fmt.Sprintf("[%d]%s", i, difference(t, inA[i], inB[i]))
		}
	}
	return ""
}
