package event

import (
	"bytes"
	"encoding/json"
	"encoding/json/jsontext"
	"errors"
	"io"
	"slices"
	"unicode/utf8"

	"github.com/watermill-idempotency/idempotency/internal/core/canonical"
)

// standardMembers lists the members that the core CloudEvents specification and its JSON format
// define. Any other member is an extension.
var standardMembers = []string{
	"specversion", "id", "source", "type", "subject", "time", "datacontenttype", "dataschema",
	"data", "data_base64",
}

// maxStandardName is the most bytes that a standard member's name can take up in JSON.
const maxStandardName = len(`""`) + len("datacontenttype")*len(`\u0000`)

// structuredEvent holds the standard members of a JSON object that may be a CloudEvent in
// structured mode. The values share memory with the object, which can be large.
type structuredEvent map[string][]byte

// parseStructuredEvent finds the same members, or fails with the same syntax error, as
// [json.Unmarshal] would with a map.
func parseStructuredEvent(text []byte) (structuredEvent, error) {
	event := make(structuredEvent)
	isObject := visitMembers(text, func(name, value []byte) {
		if standard := standardName(name); standard != "" {
			event[standard] = value
		}
	})
	if !isObject {
		return nil, json.Unmarshal(text, new(struct{}))
	}
	return event, nil
}

// hasExtension reports whether a JSON object has an extension that isn't null. Of several members
// with the same name, the last one counts.
func hasExtension(text []byte) bool {
	var nulls, others int
	visitMembers(text, func(name, value []byte) {
		switch {
		case standardName(name) != "":
		case hasValue(value):
			others++
		default:
			nulls++
		}
	})
	if nulls == 0 || others == 0 {
		return others > 0
	}

	// Each null cancels at most one name, so there's no need to remember more names than that.
	names := make(map[string]bool)
	visitMembers(text, func(quoted, value []byte) {
		if standardName(quoted) != "" || len(names) > nulls {
			return
		}

		name, _ := jsontext.AppendUnquote(nil, quoted) // Invalid characters are replaced.
		if hasValue(value) {
			names[string(name)] = true
		} else {
			delete(names, string(name))
			nulls--
		}
	})
	return len(names) > 0
}

// visitMembers calls visit with the quoted name and the value of each member, and reports whether
// text is a valid JSON object.
func visitMembers(text []byte, visit func(name, value []byte)) bool {
	// The decoder reads a bytes.Buffer without copying it.
	decoder := jsontext.NewDecoder(bytes.NewBuffer(text),
		jsontext.AllowDuplicateNames(true), jsontext.AllowInvalidUTF8(true))

	if token, err := decoder.ReadToken(); err != nil || token.Kind() != '{' {
		return false
	}
	for decoder.PeekKind() != '}' {
		name, err := readValue(decoder, text)
		if err != nil {
			return false
		}
		value, err := readValue(decoder, text)
		if err != nil {
			return false
		}
		visit(name, value)
	}
	if _, err := decoder.ReadToken(); err != nil {
		return false
	}

	_, err := decoder.ReadToken()
	return errors.Is(err, io.EOF)
}

// readValue returns the decoder's next value as a part of text, its input. The decoder's own result
// is valid only until its next call.
func readValue(decoder *jsontext.Decoder, text []byte) ([]byte, error) {
	value, err := decoder.ReadValue()
	end := int(decoder.InputOffset())
	return text[end-len(value) : end], err
}

// standardName returns the entry of [standardMembers] that a quoted name spells, or "".
func standardName(quoted []byte) string {
	if len(quoted) > maxStandardName {
		return ""
	}

	var buffer [maxStandardName]byte
	name, _ := jsontext.AppendUnquote(buffer[:0], quoted)

	if i := slices.IndexFunc(standardMembers, func(s string) bool { return s == string(name) }); i >= 0 {
		return standardMembers[i]
	}
	return ""
}

// hasValue reports whether a member of a JSON object is present and not null.
func hasValue(raw []byte) bool {
	return raw != nil && string(raw) != "null"
}

// decodeString decodes a JSON string, and rejects it if it contains invalid characters. On its own,
// encoding/json would replace them all with U+FFFD, which could give different events the same ID.
// A missing or null value counts as an empty string. The result may share memory with raw.
func decodeString(raw []byte) ([]byte, error) {
	if !hasValue(raw) {
		return nil, nil
	}
	if !utf8.Valid(raw) {
		return nil, errors.New("the value is not valid UTF-8")
	}
	if raw[0] != '"' {
		return nil, json.Unmarshal(raw, new(string))
	}

	// A lone surrogate decodes to U+FFFD. This check also rejects a genuine U+FFFD if the string
	// has any \u escape.
	value := canonical.Unquote(raw)
	if bytes.Contains(raw, []byte(`\u`)) && bytes.Contains(value, []byte(string(utf8.RuneError))) {
		return nil, errors.New("the value contains an unpaired UTF-16 surrogate")
	}
	return value, nil
}
