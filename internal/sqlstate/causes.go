package sqlstate

import "errors"

// Causes returns err and all errors that it wraps or joins, in the order of [errors.As].
func Causes(err error) (causes []error) {
	for ; err != nil; err = errors.Unwrap(err) {
		causes = append(causes, err)
		if joined, ok := err.(interface{ Unwrap() []error }); ok {
			for _, err := range joined.Unwrap() {
				causes = append(causes, Causes(err)...)
			}
		}
	}
	return causes
}
