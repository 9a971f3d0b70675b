// Package drivers holds all that this library assumes about the internals of database drivers. It uses reflection, because
// importing a driver would link it into every program. It imports only the standard library, so that every package can use it.
package drivers
