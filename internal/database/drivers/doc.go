// Package drivers contains everything that the library assumes about the internals of database
// drivers. It uses reflection, because importing a driver would link that driver into every user's
// program. It depends only on the standard library, so any package can import it.
package drivers
