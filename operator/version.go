package operator

import (
	"cmp"
	"fmt"
	"runtime"
	"runtime/debug"
)

const module = "github.com/watermill-idempotency/idempotency"

// version prints the versions of the program and of the library in it, which may differ.
func (c *command) version() error {
	v := struct{ Program, Library, Go string }{"unknown", "unknown", runtime.Version()}
	if info, ok := debug.ReadBuildInfo(); ok {
		v.Program = cmp.Or(info.Main.Version, v.Program)
		for _, m := range append(info.Deps, &info.Main) {
			if m.Path == module {
				v.Library = cmp.Or(m.Replace, m).Version
			}
		}
	}
	if c.asJSON {
		return c.print(v)
	}
	_, err := fmt.Fprintf(c.out, "version %s, library %s, %s\n", v.Program, v.Library, v.Go)
	return err
}
