package display

import "github.com/watermill-idempotency/idempotency/internal/core/cmdline"

// Command returns a command line that can be pasted into a shell. See [cmdline.Format].
func Command(args ...string) string {
	return cmdline.Format(args...)
}

// CommandWithFlags is [Command] with flags, each of which is followed by its value if it has one.
func CommandWithFlags(args []string, flags ...string) string {
	return cmdline.FormatWithFlags(args, flags...)
}
