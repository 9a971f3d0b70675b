package calls

import (
	"bytes"
	"encoding/json"
	"fmt"
	"math/big"
	"reflect"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"
)

// wholeValue is the start of a JSON path.
const wholeValue = "$"

var (
	timeType  = reflect.TypeFor[time.Time]()
	errorType = reflect.TypeFor[error]()
)

// Readers names the code that can read a response's unexported fields, as a list of qualified
// function names or of package paths followed by a dot. An SDK's private field that none of this
// code can reach isn't lost to the handler.
type Readers []string

// FindReaders returns the function do, which builds a response, and the functions on the call
// stack, which receive it.
func FindReaders(do any) Readers {
	const maxDepth = 16

	counters := make([]uintptr, maxDepth)
	frames := runtime.CallersFrames(counters[:runtime.Callers(1, counters)])

	readers := Readers{"main.", runtime.FuncForPC(reflect.ValueOf(do).Pointer()).Name()}
	for {
		frame, hasMore := frames.Next()
		readers = append(readers, frame.Function)
		if !hasMore {
			return readers
		}
	}
}

// CheckType returns an error if JSON can't hold the responses of type t. It leaves whatever depends
// on the value to [Readers.Encode].
func (r Readers) CheckType(t reflect.Type) error {
	problem := r.typeProblem(t, "$", map[reflect.Type]bool{})
	if problem == "" {
		return nil
	}
	return fmt.Errorf("responses are saved as JSON, which can't hold a %v: %s; "+
		"have Do and Find return a struct whose fields are all exported and have concrete types, "+
		"or give the type MarshalJSON and UnmarshalJSON methods", t, problem)
}

func (r Readers) typeProblem(t reflect.Type, path string, seen map[reflect.Type]bool) string {
	if seen[t] || decodesItself(t) || t.Kind() == reflect.Struct && isFromMachineryPackage(t) {
		return ""
	}
	seen[t] = true

	switch t.Kind() { //nolint:exhaustive // JSON can hold the other kinds.
	case reflect.Pointer:
		return r.typeProblem(t.Elem(), path, seen)
	case reflect.Slice, reflect.Array, reflect.Map:
		return r.typeProblem(t.Elem(), path+"[*]", seen)
	case reflect.Struct:
		return r.structProblem(t, path, seen)
	case reflect.Interface:
		if t.NumMethod() > 0 {
			return path + " is an interface"
		}
	case reflect.Func, reflect.Chan, reflect.Complex64, reflect.Complex128:
		return path + " is a " + t.Kind().String()
	}
	return ""
}

func (r Readers) structProblem(t reflect.Type, path string, seen map[reflect.Type]bool) string {
	// Another package's struct may have parts that are never set, and the user can't remove them.
	isOwn := t.PkgPath() == "" || r.include(t.PkgPath())

	fields, isOpaque := fieldsOf(t)
	for _, f := range fields {
		isScalar := f.Type.Kind() == reflect.Bool || f.Type.Kind() == reflect.String
		isExposed := !f.IsExported() && isScalar && hasAccessors(t)
		isCertain := isOpaque || isExposed || isOwn && (f.IsExported() || r.include(f.PkgPath))
		if f.whySkipped != "" && isCertain {
			return path + "." + f.Name + " " + f.whySkipped
		}

		if f.whySkipped == "" && isOwn && !f.isOneof() {
			if problem := r.typeProblem(f.Type, path+"."+f.Name, seen); problem != "" {
				return problem
			}
		}
	}
	return ""
}

// include reports whether a package is among the readers.
func (r Readers) include(pkg string) bool {
	return slices.ContainsFunc(r, func(name string) bool {
		// A function's name escapes the dots in the last element of its package's path.
		return strings.HasPrefix(strings.ReplaceAll(name, "%2e", "."), pkg+".")
	})
}

// comparison looks for data that a response has lost on its way through JSON.
type comparison struct {
	readers Readers

	// exposed has the packages whose methods the handler can call on the enclosing values.
	exposed []string

	// seen has the pairs of pointers and maps that were compared, since unexported fields can form
	// cycles.
	seen map[visit]bool

	// repairs, if set, collects the JSON of each value that has a [repair], followed by that repair.
	// Those values then don't count as lost.
	repairs *[]string

	// hasOwnFormat is set inside a type that has JSON methods, other than time.Time.
	hasOwnFormat bool
}

type visit struct {
	of        reflect.Type
	want, got uintptr
}

// findLoss returns the path from want to its first part that got lacks, or "". Both values must be
// addressable. The path has only names from the type, because a map's keys can be data.
func (c comparison) findLoss(want, got reflect.Value) string {
	if want.Type() != got.Type() {
		return c.findLossInInterface(want, got)
	}

	// An empty value has nothing to lose, even if UnmarshalJSON fills in a default.
	if want.IsZero() {
		return ""
	}

	if c.repairs != nil {
		if repaired := repair(want); repaired != "" {
			*c.repairs = append(*c.repairs, string(marshal(want)), repaired)
			return ""
		}
	}

	c.hasOwnFormat = c.hasOwnFormat || decodesItself(want.Type()) && want.Type() != timeType
	if isEqual, isKnown := c.compareByMethod(want, got); isKnown {
		return lostUnless(isEqual)
	}

	switch want.Kind() { //nolint:exhaustive // The other kinds are comparable.
	case reflect.Pointer, reflect.Interface:
		if got.IsNil() {
			return lostUnless(isNull(want))
		}
		if want.Kind() == reflect.Interface {
			return c.findLoss(addressable(want.Elem()), addressable(got.Elem()))
		}
		if c.isRepeat(want, got) {
			return ""
		}
		return c.findLoss(want.Elem(), got.Elem())
	case reflect.Struct:
		return c.findLossInStruct(want, got)
	case reflect.Slice, reflect.Array:
		return c.findLossInList(want, got)
	case reflect.Map:
		return c.findLossInMap(want, got)
	case reflect.Func, reflect.Chan:
		return ""
	default:
		return lostUnless(want.Equal(got))
	}
}

// repair returns JSON that preserves v if encoding/json is known to change it, and otherwise "".
func repair(v reflect.Value) string {
	if v.Kind() == reflect.String && !utf8.ValidString(v.String()) {
		return rawLiteral(v.String())
	}

	// RFC 3339 drops the seconds of a zone's offset. Most zones have some before 1900, and so for an
	// unset time that has been converted to local time.
	if v.Type() == timeType {
		at, _ := reflect.TypeAssert[time.Time](v)
		if _, offset := at.Zone(); offset%60 != 0 {
			return strconv.Quote(at.UTC().Format(time.RFC3339Nano))
		}
	}
	return ""
}

func (c comparison) findLossInStruct(want, got reflect.Value) string {
	t := want.Type()
	if hasAccessors(t) && !slices.Contains(c.exposed, t.PkgPath()) {
		c.exposed = append(slices.Clip(c.exposed), t.PkgPath())
	}

	fields, isOpaque := fieldsOf(t)
	for _, f := range fields {
		if f.whySkipped != "" && !isOpaque && !c.isData(t, f) {
			continue
		}

		if lost := c.findLoss(f.of(want), f.of(got)); lost != "" && !isInvalid(want) {
			return within("."+f.Name, lost)
		}
	}
	return ""
}

// isData reports whether the handler could miss a field of t that JSON skips.
func (c comparison) isData(t reflect.Type, f field) bool {
	// An SDK's error wraps its cause, or a more specific form of itself as Stripe's does.
	if f.Type == errorType && reflect.PointerTo(t).Implements(errorType) && t.PkgPath() != "" {
		return c.readers.include(t.PkgPath())
	}
	return f.IsExported() || hasAccessors(t) || slices.Contains(c.exposed, f.PkgPath) || c.readers.include(f.PkgPath)
}

// isInvalid reports whether v is a struct like sql.NullInt64 that's null, whatever else it holds.
func isInvalid(v reflect.Value) bool {
	_, isNullable := v.Type().FieldByName("Valid")
	return isNullable && isNull(v)
}

func (c comparison) findLossInList(want, got reflect.Value) string {
	if want.Len() != got.Len() {
		return wholeValue
	}

	for i := range want.Len() {
		if lost := c.findLoss(want.Index(i), got.Index(i)); lost != "" {
			return within("["+strconv.Itoa(i)+"]", lost)
		}
	}
	return ""
}

func (c comparison) findLossInMap(want, got reflect.Value) string {
	if want.Len() == 0 || c.isRepeat(want, got) {
		return ""
	}

	if got.Len() < want.Len() {
		return within("[*]", wholeValue)
	}

	lookUp := got.MapIndex
	if want.Type().Key() != got.Type().Key() {
		lookUp = func(key reflect.Value) reflect.Value { return got.MapIndex(reflect.ValueOf(fmt.Sprint(key))) }
	} else if decodesItself(want.Type().Key()) {
		lookUp = lookUpByJSON(got)
	}

	for key, value := range want.Seq2() {
		other := lookUp(key)
		if !other.IsValid() {
			return within("[*]", wholeValue)
		}
		if lost := c.findLoss(addressable(value), addressable(other)); lost != "" {
			return within("[*]", lost)
		}
	}
	return ""
}

// lookUpByJSON returns a replacement for m.MapIndex, for keys such as times that == can't compare.
func lookUpByJSON(m reflect.Value) func(key reflect.Value) reflect.Value {
	values := make(map[string]reflect.Value, m.Len())
	for key, value := range m.Seq2() {
		values[string(marshal(addressable(key)))] = value
	}
	return func(key reflect.Value) reflect.Value { return values[string(marshal(addressable(key)))] }
}

// findLossInInterface compares the content of an interface with the types that encoding/json has
// chosen for it. An int may come back as an equal float64, and a time as its text, but a struct or
// an enum has lost the type that gave it its meaning.
func (c comparison) findLossInInterface(want, got reflect.Value) string {
	if got.Kind() == reflect.Interface && !got.IsNil() {
		return c.findLoss(want, addressable(got.Elem()))
	}

	if want.Kind() == reflect.Interface && !want.IsNil() {
		return c.findLoss(addressable(want.Elem()), got)
	}

	isList := want.Kind() == reflect.Slice || want.Kind() == reflect.Array
	switch {
	case isNull(want):
		return ""
	case want.Kind() == reflect.Pointer:
		return c.findLoss(want.Elem(), got)
	case hasStandardForm(want.Type()) && got.Kind() != reflect.Map && got.Kind() != reflect.Slice:
		return lostUnless(isSameValue(marshal(want), marshal(got)))
	case want.Type() == reflect.TypeFor[json.RawMessage]():
		return lostUnless(isSameValue(want.Bytes(), marshal(got)))
	case isList && got.Kind() == reflect.Slice:
		return c.findLossInList(want, got)
	case want.Kind() == reflect.Map && got.Kind() == reflect.Map && want.Type().Key().PkgPath() == "":
		return c.findLossInMap(want, got)
	case want.Type().PkgPath() == "" && got.Kind() == reflect.Float64:
		return lostUnless(bytes.Equal(marshal(want), marshal(got)))
	default:
		return wholeValue
	}
}

// isSameValue is like [isSameRequest], which takes only objects and arrays for JSON.
func isSameValue(a, b []byte) bool {
	return isSameRequest(fmt.Appendf(nil, "[%s]", a), fmt.Appendf(nil, "[%s]", b))
}

// hasStandardForm reports whether a handler would expect a value of type t to come back from an
// interface as a string or a number.
func hasStandardForm(t reflect.Type) bool {
	standard := []reflect.Type{reflect.TypeFor[json.Number](), reflect.TypeFor[time.Duration](), reflect.TypeFor[[]byte]()}
	isComposite := t.Kind() == reflect.Struct || t.Kind() == reflect.Array || t.Kind() == reflect.Slice
	return slices.Contains(standard, t) || isComposite && decodesItself(t)
}

func (c comparison) isRepeat(want, got reflect.Value) bool {
	pair := visit{want.Type(), want.Pointer(), got.Pointer()}
	wasSeen := c.seen[pair]
	c.seen[pair] = true
	return wasSeen
}

// compareByMethod compares values that have several representations, such as times and decimals.
func (c comparison) compareByMethod(want, got reflect.Value) (isEqual, isKnown bool) {
	t := want.Type()
	isTime := t.Kind() == reflect.Struct && t.ConvertibleTo(timeType)

	switch {
	case isTime && c.hasOwnFormat:
		// A date or a Unix time is meant to drop the rest of a time.Time.
		return !got.IsZero(), true
	case isTime && t != timeType:
		return c.compareByMethod(addressable(want.Convert(timeType)), addressable(got.Convert(timeType)))
	case t == reflect.TypeFor[big.Float](), isBigNumber(t):
		// The text has all the digits, but is parsed with another precision or exponent.
		return bytes.Equal(marshal(want), marshal(got)), true
	case t.Kind() == reflect.Slice && t.Elem().Kind() == reflect.Uint8 && bytes.Equal(want.Bytes(), got.Bytes()):
		return true, true
	case !decodesItself(t), t.Kind() == reflect.Struct && !isOpaqueStruct(t):
		// The Equal method of an ordinary struct might compare only its ID.
		return false, false
	case t.Kind() == reflect.Slice && t.Elem().Kind() == reflect.Uint8 && (want.Len() == 0 || json.Valid(want.Bytes())):
		// Raw JSON loses its whitespace.
		return bytes.Equal(marshal(want), marshal(got)), true
	}

	for _, method := range []reflect.Value{want.Addr().MethodByName("Equal"), want.Addr().MethodByName("Cmp")} {
		for _, other := range []reflect.Value{got, got.Addr()} {
			if !method.IsValid() || method.Type().NumIn() != 1 || method.Type().NumOut() != 1 {
				continue
			}
			if method.Type().In(0) == other.Type() {
				result := method.Call([]reflect.Value{other})[0].Interface()
				return result == true || result == 0, true
			}
		}
	}
	return false, false
}

// isBigNumber reports whether t is a number with an exported mantissa, as pgtype.Numeric is.
func isBigNumber(t reflect.Type) bool {
	if t.Kind() != reflect.Struct || !decodesItself(t) {
		return false
	}
	_, hasExponent := t.FieldByName("Exp")
	return hasExponent && t.Field(0).Type == reflect.TypeFor[*big.Int]()
}

// hasAccessors reports whether a type has methods through which other packages could see its
// unexported fields.
var hasAccessors = perType(func(t reflect.Type) bool {
	pointer := reflect.PointerTo(t)

	methods := pointer.NumMethod()
	for _, coder := range []reflect.Type{reflect.TypeFor[json.Marshaler](), reflect.TypeFor[json.Unmarshaler]()} {
		if pointer.Implements(coder) {
			methods--
		}
	}
	return methods > 0
})

func isNull(v reflect.Value) bool {
	return string(marshal(v)) == "null"
}

// marshal returns the JSON of an addressable value, or nil if it has none.
func marshal(v reflect.Value) []byte {
	encoded, _ := json.Marshal(v.Addr().Interface())
	return encoded
}

func addressable(v reflect.Value) reflect.Value {
	clone := reflect.New(v.Type()).Elem()
	clone.Set(v)
	return clone
}

func lostUnless(isEqual bool) string {
	if isEqual {
		return ""
	}
	return wholeValue
}

// within turns a path that starts at a part of a value into one that starts at the value.
func within(part, path string) string {
	return wholeValue + part + strings.TrimPrefix(path, wholeValue)
}
