package display

import (
	"os/exec"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/cmdline"
)

func TestShellPassesCommandArgumentsUnchanged(t *testing.T) {
	t.Parallel()

	ids := []string{
		"", " ", "a b ", "$HOME", "`echo a`", "$(echo a)", "a!b", "it's", `"a"`, `a\n`, `a\`, "*", "~", "#a", "a;b",
		"a|b&c>d", "{a,b}", "=a", "100%s", "żółw📦", `a\u000a`, "a\r", "a\t1", "a\nb", "\x1b[2J", "a\u202e1", "a\u00a0",
		"a\xff", "\t'$HOME' `a` %s ! \\n \"", "-1", "-v\t",
	}
	line := cmdline.Format(append([]string{"event"}, ids...)...)

	require.Equal(t, escape(line), line, "the line must be safe to print")
	for _, shell := range []string{"sh", "bash"} {
		require.Equal(t, append([]string{"event", "--"}, ids...), paste(t, shell, line), shell)
	}
}

func TestCommandKeepsFinalLineBreak(t *testing.T) {
	t.Parallel()

	line := cmdline.Format("resume", "it's\r\n")

	require.Equal(t, escape(line), line, "the line must be safe to print")
	require.Equal(t, []string{"resume", "it's\r\n"}, paste(t, "bash", line))
}

func TestCommandKeepsNULApartFromItsEscape(t *testing.T) {
	t.Parallel()
	words := []string{"event", "\x00", "a\x00b", `a\u0000b`, "\x00" + `\u0000`, "a\x00\n"}

	args := paste(t, "bash", cmdline.Format(words...))

	require.Equal(t, words, cmdline.Decode(args))
}

// paste returns the arguments that the CLI gets when a shell runs line.
func paste(t *testing.T, shell, line string) []string {
	t.Helper()

	script := `idempotency() { printf '%s\0' "$@"; }; ` + line
	out, err := exec.CommandContext(t.Context(), shell, "-c", script).Output()
	require.NoError(t, err)
	return strings.Split(strings.TrimSuffix(string(out), "\x00"), "\x00")
}
