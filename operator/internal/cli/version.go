package cli

import (
	"context"
	"fmt"
	"runtime"
	"runtime/debug"
)

const libraryModule = "github.com/watermill-idempotency/idempotency"

// versions is the output of the version command. The CLI can be embedded in any program, so the
// program's version may differ from the library's.
type versions struct {
	Program string
	Library string
	Go      string
}

func (c *cli) runVersion(_ context.Context, _, _ string) error {
	v := readVersions()
	if c.flags.json {
		return c.printJSON(v)
	}

	_, err := fmt.Fprintf(c.out, "version %s, library %s, %s\n", v.Program, v.Library, v.Go)
	return err
}

func readVersions() versions {
	v := versions{Program: "unknown", Library: "unknown", Go: runtime.Version()}

	info, ok := debug.ReadBuildInfo()
	if !ok {
		return v
	}
	if info.Main.Version != "" {
		v.Program = info.Main.Version
	}

	for _, module := range append(info.Deps, &info.Main) {
		if module.Path != libraryModule {
			continue
		}

		v.Library = module.Version
		if module.Replace != nil {
			v.Library = module.Replace.Version
		}
	}
	return v
}
