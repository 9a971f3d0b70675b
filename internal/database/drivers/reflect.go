package drivers

import (
	"net"
	"reflect"
	"sync"
)

// field returns a field of the struct that v is or points to. It returns the zero Value if there is no such field.
func field(v any, name string) reflect.Value {
	fields := reflect.Indirect(reflect.ValueOf(v))
	if fields.Kind() != reflect.Struct {
		return reflect.Value{}
	}
	return fields.FieldByName(name)
}

// socketIn returns the network connection in a [field], even in an unexported one. It returns nil if there is none.
func socketIn(v any, name string) net.Conn {
	f := field(v, name)
	if f.Kind() != reflect.Interface || f.Elem().Kind() != reflect.Pointer {
		return nil
	}
	socket, _ := reflect.NewAt(f.Elem().Type().Elem(), f.Elem().UnsafePointer()).Interface().(net.Conn)
	return socket
}

// method is an exported method whose signature has a driver's types, so that no interface here can describe it.
type method struct {
	// find must spell out the name. After a MethodByName with a variable, the linker keeps all exported methods of the user's program.
	find func(t reflect.Type) (reflect.Method, bool)
	// found maps types to the results of find, which is too slow for each event.
	found sync.Map
}

var (
	methodCode      = &method{find: func(t reflect.Type) (reflect.Method, bool) { return t.MethodByName("Code") }}
	methodConn      = &method{find: func(t reflect.Type) (reflect.Method, bool) { return t.MethodByName("Conn") }}
	methodPgConn    = &method{find: func(t reflect.Type) (reflect.Method, bool) { return t.MethodByName("PgConn") }}
	methodQuery     = &method{find: func(t reflect.Type) (reflect.Method, bool) { return t.MethodByName("Query") }}
	methodQueue     = &method{find: func(t reflect.Type) (reflect.Method, bool) { return t.MethodByName("Queue") }}
	methodSendBatch = &method{find: func(t reflect.Type) (reflect.Method, bool) { return t.MethodByName("SendBatch") }}
)

// of returns the method as a function that takes the receiver first. It returns the zero Value if v has no such method.
func (m *method) of(v reflect.Value) reflect.Value {
	found, isKnown := m.found.Load(v.Type())
	if !isKnown {
		found, _ = m.find(v.Type())
		m.found.Store(v.Type(), found)
	}
	return found.(reflect.Method).Func //nolint:forcetypeassert // Nothing else is stored.
}

// get calls a chain of methods without arguments and returns the last result. It returns nil if a method is missing.
func get(v any, methods ...*method) any {
	for _, m := range methods {
		if v == nil {
			return nil
		}
		receiver := reflect.ValueOf(v)
		f := m.of(receiver)
		if !f.IsValid() || f.Type().NumIn() != 1 || f.Type().NumOut() != 1 {
			return nil
		}
		v = f.Call([]reflect.Value{receiver})[0].Interface()
	}
	return v
}
