package fault

import (
	"fmt"
	"reflect"
	"runtime/debug"
)

// Guard calls fn, and turns a panic into an error that includes the stack trace. The error that it
// returns is [Usable].
func Guard(fn func() error) (err error) {
	defer func() {
		if r := recover(); r != nil {
			err = fmt.Errorf("panic: %v\n%s", r, debug.Stack())
		}
	}()

	return Usable(fn())
}

// Usable returns err, or a description of it if printing or unwrapping it would panic. That usually
// means that a function returned a nil pointer of its own error type, which Go turns into an error
// that isn't nil. Errors from the user's code pass through here, since they're inspected on our own
// goroutines, where a panic would end the process.
func Usable(err error) error {
	broken := findBroken(err)
	if broken == nil {
		return err
	}

	// Unlike a direct call to Error, package fmt survives the panic.
	text := fmt.Sprint(err)
	if value := reflect.ValueOf(broken); value.Kind() == reflect.Pointer && value.IsNil() {
		return fmt.Errorf("a nil %T was returned as an error (%s); return a plain nil if nothing has failed", broken, text)
	}
	return fmt.Errorf("a method of the error type %T panics (%s)", broken, text)
}

// findBroken returns the innermost error in err's tree whose methods panic, or nil if there's none.
func findBroken(err error) (broken error) {
	if err == nil {
		return nil
	}
	defer func() {
		if recover() != nil {
			broken = err
		}
	}()

	var causes []error
	switch wrapper := err.(type) { //nolint:errorlint // This visits each error in the tree itself.
	case interface{ Unwrap() error }:
		causes = []error{wrapper.Unwrap()}
	case interface{ Unwrap() []error }:
		causes = wrapper.Unwrap()
	}
	for _, cause := range causes {
		if broken := findBroken(cause); broken != nil {
			return broken
		}
	}

	if matcher, ok := err.(interface{ Is(target error) bool }); ok {
		matcher.Is(ErrPermanent)
	}
	_ = err.Error()
	return nil
}
