package commands

import (
	"encoding/json"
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

func versionText(flags Flags) string {
	v := readVersions()
	if flags.JSON {
		text, _ := json.MarshalIndent(v, "", "  ") // Strings can always be marshaled.
		return string(text)
	}
	return fmt.Sprintf("version %s, library %s, %s", v.Program, v.Library, v.Go)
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
