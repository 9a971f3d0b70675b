package drivers

import (
	"net"
	"reflect"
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

// get calls a chain of methods without arguments and returns the last result. It returns nil if a method is missing.
func get(v any, methods ...string) any {
	for _, name := range methods {
		if v == nil {
			return nil
		}
		method := reflect.ValueOf(v).MethodByName(name)
		if !method.IsValid() || method.Type().NumIn() != 0 || method.Type().NumOut() != 1 {
			return nil
		}
		v = method.Call(nil)[0].Interface()
	}
	return v
}
