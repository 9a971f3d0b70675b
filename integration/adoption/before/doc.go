// Package before has three ordinary services without the library.
package before
