package calls

import (
	"bytes"
	jsonv1 "encoding/json"
	"encoding/json/jsontext"
	"encoding/json/v2"
	"errors"
	"fmt"
	"maps"
	"reflect"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"unicode"
	"unicode/utf8"

	"github.com/watermill-idempotency/idempotency/internal/fault"
)

var (
	// identifier matches a member's name if it's safe to show, unlike an email address, say.
	identifier = regexp.MustCompile(`^[A-Za-z_]\w{0,63}$`)

	// lostField captures the last Go field in a stored reason such as "JSON doesn't preserve
	// $.Lines[0].Tax". Such rows come from the response types that [CheckType] refuses.
	lostField = regexp.MustCompile(`^JSON doesn't preserve .*\.([^.\[]+)[^.]*$`)
)

// Decode stores a saved response in the value that res points to, or returns an error if the
// handler would miss some of its data. The error is logged, so it names fields but has no values.
func Decode(saved []byte, res any) error {
	const (
		problem = "the call was executed, but its response can't be decoded: "
		fix     = `replace the response with "idempotency executed"`
	)

	if quoted, ok := bytes.CutPrefix(saved, []byte(quotedPrefix)); ok {
		// An invalid literal leaves nothing, which isn't JSON either.
		text, _ := strconv.Unquote(string(quoted))
		saved = []byte(text)
	}

	if rest, ok := bytes.CutPrefix(saved, []byte(incompletePrefix)); ok {
		if reason := decodeIncomplete(rest, res); reason != "" {
			return fault.Refusal(problem + "it wasn't saved in full, because " + reason + "; to finish this event, " + fix)
		}
		return nil
	}

	// This isn't a refusal, since a retry can succeed after the next deployment.
	if reason := new(decoder).decode(saved, res); reason != "" {
		return errors.New(problem + reason + "; make the call's response type match the saved JSON, or " + fix)
	}
	return nil
}

// decodeIncomplete opens what's left of a response if the type of res doesn't need the rest, and
// otherwise returns the reason. Only a stored reason with a path, which begins with "$", describes a
// loss that another type can avoid.
func decodeIncomplete(saved []byte, res any) string {
	line, text, _ := bytes.Cut(saved, []byte("\n"))
	reason := string(line)
	if len(text) == 0 || !strings.Contains(reason, "$") {
		return reason
	}

	d := decoder{isIncomplete: true}
	if match := lostField.FindStringSubmatch(reason); match != nil {
		d.lost = match[1]
	}
	if problem := d.decode(text, res); problem != "" {
		return reason + ", and " + problem
	}
	return ""
}

// decoder restores invalid UTF-8, sets protobuf's oneofs and finds the fields that miss their data.
type decoder struct {
	shape *shape

	// isIncomplete means that a field without a member may have lost its data. lost is the Go name
	// of a field that's known to, if any.
	isIncomplete bool
	lost         string

	// problem is what's wrong with the first value that misses data.
	problem string
}

// decode stores JSON in the value that res points to, and returns what's wrong with the result, or "".
func (d *decoder) decode(text []byte, res any) (reason string) {
	t := reflect.TypeOf(res).Elem()
	d.shape = shapeOf(t)
	reason = "a method of " + t.String() + " panics"

	_ = fault.Guard(func() error {
		// The usual response encodes to the same text again, which shows that nothing was renamed.
		if !d.isIncomplete && json.Unmarshal(text, res, savedForm) == nil && bytes.Equal(text, encode(res)) {
			reason = ""
			return nil
		}

		reflect.ValueOf(res).Elem().SetZero()
		options := json.JoinOptions(savedForm, json.WithUnmarshalers(json.UnmarshalFromFunc(d.decodeExactly)))
		if json.Unmarshal(text, res, options) == nil {
			reason = d.problem
			return nil
		}

		// Only the errors of version 2 say where the problem is.
		reason = "the JSON doesn't fit the type " + t.String()
		err := json.Unmarshal(text, reflect.New(t).Interface(), options, jsonv1.ReportErrorsWithLegacySemantics(false))
		if misfit, ok := errors.AsType[*json.SemanticError](err); ok {
			reason = fmt.Sprintf("the JSON of %s doesn't fit the type %v", d.path(misfit.JSONPointer), misfit.GoType)
		}
		return nil
	})
	return reason
}

// decodeExactly sees each value before package json does, and leaves most of them to it.
func (d *decoder) decodeExactly(dec *jsontext.Decoder, pointer any) error {
	v := reflect.ValueOf(pointer).Elem()

	switch next := dec.PeekKind(); {
	case v.Kind() == reflect.String && next == '"' && methodsOf(reflect.TypeOf(pointer)).reader == "":
		if text := peek(dec); !utf8.Valid(text) {
			if s, ok := parseRawLiteral(text); ok {
				v.SetString(s)
				return dec.SkipValue()
			}
		}

	case v.Kind() == reflect.Interface && next == '{':
		// The JSON of a oneof is that of a wrapper struct with one field.
		members := membersOf(peek(dec))
		for _, wrapper := range d.shape.wrappers {
			if wrapper.Implements(v.Type()) && members[fieldsOf(wrapper.Elem())[0].member] != nil {
				v.Set(reflect.New(wrapper.Elem()))
				return json.UnmarshalDecode(dec, v.Interface())
			}
		}

	case v.Kind() == reflect.Struct && next == '{' && d.problem == "":
		return d.checkStruct(dec, v.Type())

	case v.Kind() == reflect.Map || v.Type() == rawType:
		// These don't say which members the handler needs, and an unexported field isn't in the JSON.
		if first, _ := utf8.DecodeRuneInString(d.lost); d.lost != "" && !unicode.IsUpper(first) {
			d.problem = "a " + v.Type().String() + " wouldn't show that"
		}
	}
	return errors.ErrUnsupported
}

// checkStruct skips the object that dec will read next if a t would miss data, and notes why.
func (d *decoder) checkStruct(dec *jsontext.Decoder, t reflect.Type) error {
	text := peek(dec)
	unknown, missing := matchMembers(text, t)

	if d.isIncomplete {
		needsLost := func(f field) bool { return strings.EqualFold(f.Name, d.lost) }
		if i := slices.IndexFunc(fieldsOf(t), needsLost); i >= 0 {
			missing = fieldsOf(t)[i:]
		}
		if len(missing) == 0 {
			return errors.ErrUnsupported
		}

		// The decoder only knows a value's path once it has read the value.
		err := dec.SkipValue()
		d.problem = d.path(dec.StackPointer()) + "." + missing[0].Name + " may have lost its data"
		return err
	}

	name, candidates := findRenamed(unknown, missing)
	if len(candidates) == 0 {
		return errors.ErrUnsupported
	}

	err := dec.SkipValue()
	d.problem = fmt.Sprintf("it has the unknown field %s.%s and lacks %s, so a field may have been renamed or misspelled",
		d.path(dec.StackPointer()), name, strings.Join(candidates, ", "))
	return err
}

// path describes a place without its indexes and map keys, which can be data.
func (d *decoder) path(pointer jsontext.Pointer) string {
	path := []string{"$"}
	for name := range pointer.Tokens() {
		if d.shape.members[name] {
			path = append(path, "."+name)
		} else {
			path = append(path, "[*]")
		}
	}
	return strings.Join(path, "")
}

// matchMembers returns the members of a JSON object that t has no place for, and the fields of t
// that get no member.
func matchMembers(object []byte, t reflect.Type) (unknown map[string]jsontext.Value, missing []field) {
	unknown = membersOf(object)
	for _, f := range fieldsOf(t) {
		if f.member != "" && f.IsExported() && !takeMember(unknown, f.member) {
			missing = append(missing, f)
		}
	}
	if len(unknown) == 0 || len(missing) == 0 {
		return unknown, missing
	}

	// A type's own methods can use names that aren't those of its fields.
	if v := reflect.New(t).Interface(); json.Unmarshal(object, v, savedForm) == nil {
		for name := range membersOf(encode(v)) {
			delete(unknown, name)
		}
	}
	return unknown, missing
}

// takeMember removes the member that package json stores in the field with this name, and reports
// whether there was one.
func takeMember(members map[string]jsontext.Value, name string) bool {
	if members[name] == nil {
		for other := range members {
			if strings.EqualFold(other, name) {
				name = other
			}
		}
	}

	_, isPresent := members[name]
	delete(members, name)
	return isPresent
}

// findRenamed looks for an unknown member whose data may be meant for one of the missing fields.
// Either of these alone only means that a field was removed or added.
func findRenamed(unknown map[string]jsontext.Value, missing []field) (name string, candidates []string) {
	for _, name := range slices.Sorted(maps.Keys(unknown)) {
		if slices.Contains([]string{"null", "false", "0", `""`, "[]", "{}"}, string(unknown[name])) {
			continue
		}

		for _, f := range missing {
			// An optional field is missing whenever it's empty, so it's a suspect only if the data fits.
			if !f.isOptional() || json.Unmarshal(unknown[name], reflect.New(f.Type).Interface(), savedForm) == nil {
				candidates = append(candidates, f.member)
			}
		}
		if len(candidates) == 0 {
			continue
		}

		if !identifier.MatchString(name) {
			name = "*"
		}
		return name, candidates
	}
	return "", nil
}

// peek returns the value that dec will read next.
func peek(dec *jsontext.Decoder) jsontext.Value {
	rest := bytes.TrimLeft(dec.UnreadBuffer(), ",: \t\r\n")
	value, _ := jsontext.NewDecoder(bytes.NewBuffer(rest), savedForm).ReadValue()
	return value
}

func membersOf(object []byte) (members map[string]jsontext.Value) {
	_ = json.Unmarshal(object, &members, savedForm) // Anything but an object has no members.
	return members
}
