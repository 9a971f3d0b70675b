// Package after has the services of package before, with the library added as the manual says.
package after
