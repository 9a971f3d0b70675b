// Package commandtest runs cmd/idempotency as a process. Its tests are in several modules, so they cannot share a file.
package commandtest

import (
	"database/sql"
	"os"
	"os/exec"
	"path/filepath"
	"runtime/debug"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
)

// Command is the program with its variables.
type Command struct {
	Program string
	Env     []string
}

// Build builds the command of the workspace. It has the race detector if the test does.
func Build(t *testing.T) Command {
	t.Helper()
	servers.SkipIfShort(t)
	program := filepath.Join(t.TempDir(), "idempotency")
	args := []string{"build", "-o", program}
	if info, ok := debug.ReadBuildInfo(); ok && slices.Contains(info.Settings, debug.BuildSetting{Key: "-race", Value: "true"}) {
		args = append(args, "-race")
	}
	Command{Program: "go"}.Succeeds(t, "", append(args, "github.com/watermill-idempotency/idempotency/cmd/idempotency")...)
	return Command{Program: program}
}

// With returns the command with more variables.
func (c Command) With(variables ...string) Command {
	return Command{c.Program, slices.Concat(c.Env, variables)}
}

// Process returns a process that has not started.
func (c Command) Process(t *testing.T, args ...string) *exec.Cmd {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), c.Program, args...)
	cmd.Env = append(os.Environ(), c.Env...)
	return cmd
}

// Run returns all that the command prints.
func (c Command) Run(t *testing.T, input string, args ...string) (out string, err error) {
	t.Helper()
	cmd := c.Process(t, args...)
	cmd.Stdin = strings.NewReader(input)
	text, err := cmd.CombinedOutput()
	return string(text), err
}

// Succeeds is [Command.Run] for a command that must succeed.
func (c Command) Succeeds(t *testing.T, input string, args ...string) string {
	t.Helper()
	out, err := c.Run(t, input, args...)
	require.NoError(t, err, out)
	return out
}

// Fails checks that the command prints an error with that text, and does not panic.
func (c Command) Fails(t *testing.T, want string, args ...string) {
	t.Helper()
	out, err := c.Run(t, "", args...)
	require.EqualError(t, err, "exit status 1", out)
	require.Contains(t, out, want)
	require.NotContains(t, out, "goroutine")
}

// OpenDB returns a pool that is closed with the test.
func OpenDB(t *testing.T, driver, source string) *sql.DB {
	t.Helper()
	db, err := sql.Open(driver, source)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, db.Close()) })
	return db
}
