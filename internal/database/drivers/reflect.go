package drivers

import (
	"net"
	"reflect"
	"sync"
)

// structField returns the named field of v, which can be a struct or a pointer to one. It returns
// the zero Value if there is no such field, or if it's promoted from a nil embedded pointer.
func structField(v any, name string) reflect.Value {
	value := reflect.Indirect(reflect.ValueOf(v))
	if value.Kind() != reflect.Struct {
		return reflect.Value{}
	}

	declared, ok := value.Type().FieldByName(name)
	if !ok {
		return reflect.Value{}
	}

	field, err := value.FieldByIndexErr(declared.Index)
	if err != nil {
		return reflect.Value{}
	}
	return field
}

// socketInField returns the network connection in the named field of v, even if the field is
// unexported. It returns nil if there is none.
func socketInField(v any, name string) net.Conn {
	field := structField(v, name)
	if field.Kind() != reflect.Interface || field.Elem().Kind() != reflect.Pointer {
		return nil
	}

	// Interface panics on a value from an unexported field, so build a new pointer to the same
	// address.
	pointer := field.Elem()
	accessible := reflect.NewAt(pointer.Type().Elem(), pointer.UnsafePointer())

	socket, _ := accessible.Interface().(net.Conn)
	return socket
}

// method is an exported method that has to be called through reflection. Its signature mentions a
// driver's types, so we can't declare an interface for it.
type method struct {
	// find must call MethodByName with a constant. With a variable, the linker would have to keep
	// every exported method in the user's program.
	find func(t reflect.Type) (reflect.Method, bool)

	// cache maps each reflect.Type to the result of find, which is too slow to call for every
	// event.
	cache sync.Map
}

var (
	methodCode      = &method{find: func(t reflect.Type) (reflect.Method, bool) { return t.MethodByName("Code") }}
	methodConn      = &method{find: func(t reflect.Type) (reflect.Method, bool) { return t.MethodByName("Conn") }}
	methodPgConn    = &method{find: func(t reflect.Type) (reflect.Method, bool) { return t.MethodByName("PgConn") }}
	methodQuery     = &method{find: func(t reflect.Type) (reflect.Method, bool) { return t.MethodByName("Query") }}
	methodQueue     = &method{find: func(t reflect.Type) (reflect.Method, bool) { return t.MethodByName("Queue") }}
	methodSendBatch = &method{find: func(t reflect.Type) (reflect.Method, bool) { return t.MethodByName("SendBatch") }}

	methodScanBytes     = &method{find: func(t reflect.Type) (reflect.Method, bool) { return t.MethodByName("ScanBytes") }}
	methodSetDimensions = &method{find: func(t reflect.Type) (reflect.Method, bool) { return t.MethodByName("SetDimensions") }}
	methodTypeForName   = &method{find: func(t reflect.Type) (reflect.Method, bool) { return t.MethodByName("TypeForName") }}
	methodTypeMap       = &method{find: func(t reflect.Type) (reflect.Method, bool) { return t.MethodByName("TypeMap") }}
)

// lookup returns v's method as a function that takes the receiver as its first argument. It returns
// the zero Value if v has no such method.
func (m *method) lookup(v reflect.Value) reflect.Value {
	found, isCached := m.cache.Load(v.Type())
	if !isCached {
		found, _ = m.find(v.Type())
		m.cache.Store(v.Type(), found)
	}
	return found.(reflect.Method).Func //nolint:forcetypeassert // The map holds no other type.
}

// callChain calls each method on the result of the previous one, as in v.A().B(). It returns nil if
// a method is missing, takes arguments or doesn't return exactly one value.
func callChain(v any, methods ...*method) any {
	for _, m := range methods {
		if v == nil {
			return nil
		}

		receiver := reflect.ValueOf(v)
		fn := m.lookup(receiver)
		if !fn.IsValid() || fn.Type().NumIn() != 1 || fn.Type().NumOut() != 1 {
			return nil
		}
		v = fn.Call([]reflect.Value{receiver})[0].Interface()
	}
	return v
}
