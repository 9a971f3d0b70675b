package calls

import (
	"cmp"
	"encoding"
	"encoding/json/jsontext"
	"encoding/json/v2"
	"reflect"
	"runtime"
	"slices"
	"strings"
	"sync"
	"time"
)

var rawType = reflect.TypeFor[jsontext.Value]()

// field is a field of a struct or of one that it embeds, as encoding/json sees it.
type field struct {
	reflect.StructField

	// member is the field's name in JSON. It's empty for a map or raw value with the embed option,
	// which takes all the members that have no field.
	member  string
	options []string

	// isAmbiguous is set for an embedded pointer that's listed in place of its fields, because
	// the JSON doesn't always show whether it's nil.
	isAmbiguous bool

	// wrappers has the types that the field can hold, if it's a protobuf oneof.
	wrappers []reflect.Type
}

// isOptional reports whether JSON omits the field when it's empty.
func (f field) isOptional() bool {
	return f.member == "" || slices.Contains(f.options, "omitempty") || slices.Contains(f.options, "omitzero")
}

// fieldsOf lists the fields of a struct that can hold data, with those of embedded structs in their
// place. The caller must not modify the result.
var fieldsOf = perType(func(t reflect.Type) []field { return flatten(t, nil) })

// flatten implements [fieldsOf]. outer has the structs that embed t.
func flatten(t reflect.Type, outer []reflect.Type) (fields []field) {
	outer = append(slices.Clip(outer), t)

	for declared := range t.Fields() {
		isEmpty := declared.Type.Size() == 0 && (!declared.IsExported() || declared.Tag.Get("json") == "-")
		if isEmpty || isProtobufState(t, declared) {
			continue
		}

		tag := strings.Split(declared.Tag.Get("json"), ",")
		f := field{StructField: declared, member: cmp.Or(tag[0], declared.Name), options: tag[1:]}
		f.wrappers = oneofWrappers(t, declared)

		target, isPointer := f.Type, f.Type.Kind() == reflect.Pointer
		if isPointer {
			target = target.Elem()
		}

		// JSON can't allocate an unexported struct behind an embedded pointer.
		isSettable := f.IsExported() || (f.Anonymous && !isPointer)
		hasEmbedOption := tag[0] == "" && slices.Contains(f.options, "embed")
		isInline := isSettable && (hasEmbedOption || (tag[0] == "" && f.Anonymous))

		switch {
		case isInline && slices.Contains(outer, target):
			f.isAmbiguous = true
		case isInline && target.Kind() == reflect.Struct:
			inner := flatten(target, outer)
			f.isAmbiguous = isPointer && !slices.ContainsFunc(inner, func(f field) bool { return !f.isOptional() })
			if !f.isAmbiguous {
				fields = append(fields, inner...)
				continue
			}
		case hasEmbedOption && (target.Kind() == reflect.Map || target == rawType):
			f.member = ""
		}
		fields = append(fields, f)
	}
	return fields
}

// methods names the methods with which encoding/json writes and reads a type, if it has any.
type methods struct{ writer, reader string }

var methodsOf = perType(func(t reflect.Type) methods {
	return methods{writer: writerOf(t).Name, reader: readerOf(t).Name}
})

// writerOf returns the method that encoding/json prefers, or the zero value. The names are constants
// so that the linker can still drop a program's unused methods.
func writerOf(t reflect.Type) (m reflect.Method) {
	switch {
	case implements[json.MarshalerTo](t):
		m, _ = t.MethodByName("MarshalJSONTo")
	case implements[json.Marshaler](t):
		m, _ = t.MethodByName("MarshalJSON")
	case implements[encoding.TextAppender](t):
		m, _ = t.MethodByName("AppendText")
	case implements[encoding.TextMarshaler](t):
		m, _ = t.MethodByName("MarshalText")
	}
	return m
}

// readerOf is the counterpart of [writerOf].
func readerOf(t reflect.Type) (m reflect.Method) {
	switch {
	case implements[json.UnmarshalerFrom](t):
		m, _ = t.MethodByName("UnmarshalJSONFrom")
	case implements[json.Unmarshaler](t):
		m, _ = t.MethodByName("UnmarshalJSON")
	case implements[encoding.TextUnmarshaler](t):
		m, _ = t.MethodByName("UnmarshalText")
	}
	return m
}

// declaresMethods reports whether both JSON methods of t are its own, and not an embedded field's.
// Package reflect doesn't tell, but the compiler gives a promoted method no source file. If it ever
// does, the control fails, and all methods count as promoted.
func declaresMethods(t reflect.Type) bool {
	control := writerOf(reflect.TypeFor[struct{ time.Time }]())
	pointer := reflect.PointerTo(t)

	// A method with a value receiver has a source file only in the value's method set.
	writer := writerOf(pointer)
	if methodsOf(t).writer == writer.Name {
		writer = writerOf(t)
	}
	return hasSource(writer) && hasSource(readerOf(pointer)) && !hasSource(control)
}

func hasSource(m reflect.Method) bool {
	if !m.Func.IsValid() {
		return false
	}

	file, _ := runtime.FuncForPC(m.Func.Pointer()).FileLine(m.Func.Pointer())
	return strings.HasSuffix(file, ".go")
}

// isValidKey reports whether JSON can write and read the keys of a map. It ignores their JSON
// methods, and can't call a pointer's method to write them.
func isValidKey(t reflect.Type) bool {
	if t.Kind() == reflect.String {
		return true
	}

	writes := implements[encoding.TextMarshaler](t) || implements[encoding.TextAppender](t)
	reads := implements[encoding.TextUnmarshaler](reflect.PointerTo(t))
	if writes || reads {
		return writes && reads && checkPromotion(t, "") == ""
	}

	zero := reflect.Zero(t)
	return zero.CanInt() || zero.CanUint()
}

func implements[Interface any](t reflect.Type) bool {
	return t.Implements(reflect.TypeFor[Interface]())
}

// perType caches the results of find, since a response can have thousands of values of one type.
func perType[T any](find func(reflect.Type) T) func(reflect.Type) T {
	var results sync.Map

	return func(t reflect.Type) T {
		result, ok := results.Load(t)
		if !ok {
			result, _ = results.LoadOrStore(t, find(t))
		}
		return result.(T) //nolint:forcetypeassert // Nothing else is stored.
	}
}
