package main

import (
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/commandtest"
	"github.com/watermill-idempotency/idempotency/outbox"
)

func TestErrorsDoNotRepeatTheProgramName(t *testing.T) {
	t.Parallel()
	for text, want := range map[string]string{
		"idempotency: read outbox: context canceled": "read outbox: context canceled",
		"open /data/idempotency: no such file":       "open /data/idempotency: no such file",
	} {
		require.Equal(t, want, errorText(errors.New(text)))
	}
}

func TestMistakesAreRefusedBeforeConnecting(t *testing.T) {
	t.Parallel()
	for line, want := range map[string]string{
		"stauts":        `Did you mean "status"?`,
		"migrat":        `Did you mean "migrate"?`,
		"status --jsno": `Did you mean "--json"?`,
		"--yes migrate": "migrate doesn't take --yes",
		"status --since nonsense --token x --exact":          "status doesn't take --exact or --since or --token",
		"retry billing 1 --json":                             "retry doesn't take --json",
		"retry billing":                                      "wrong number of arguments for retry",
		"forget billing -2":                                  "put -- before an ID",
		"forget billing --since nonsense":                    "needs a time in the past",
		"changes billing --since=":                           "needs a time in the past",
		"forget billing 1 --final-failures":                  "needs another flag",
		"retry-group billing 3f9a --token x":                 "--token needs --yes",
		"retry-group billing 3f9a --yes --token=":            "the token is empty",
		"retry-group billing 3f9a --yes --token x --token y": "pass this flag once",
		"status ---json":                                     "bad flag syntax",
	} {
		command.With("DATABASE_URL=").Fails(t, want, strings.Fields(line)...)
	}
}

func TestValidCommandLinesGetAsFarAsConnecting(t *testing.T) {
	t.Parallel()
	for _, line := range []string{
		"--json status", "export billing -json", "--yes --no-payloads changes billing", "--final-failures=false status",
		"outbox main", "outbox --json main 1", "-- migrate", "retry --yes -- -billing --help", "correct billing --yes +1 -",
		"--since=2020-03-01T09:30:00Z forget --final-failures billing", "discard-outbox --topic=-a --save a.json -- -main",
	} {
		command.With("DATABASE_URL=").Fails(t, "DATABASE_URL is not set", strings.Fields(line)...)
	}
}

func TestMigrateSaysThatItLeavesOutOutboxes(t *testing.T) {
	t.Parallel()
	c := command.With("DATABASE_URL=sqlite:" + filepath.Join(t.TempDir(), "orders.db"))

	require.Regexp(t, `(?s)doesn't create or upgrade an outbox.*outbox.Migrate`, c.Succeeds(t, "", "migrate"))
}

// A large message fails while the outbox is being read, and a small one when the file is flushed.
func TestFailedSaveIsNotBlamedOnTheDatabase(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	c := command.With("DATABASE_URL=sqlite:" + filepath.Join(dir, "orders.db"))
	c.Succeeds(t, "", "migrate")
	db := commandtest.OpenDB(t, "sqlite", filepath.Join(dir, "orders.db"))
	require.NoError(t, outbox.Migrate(t.Context(), db))
	box, err := outbox.New(t.Context(), db)
	require.NoError(t, err)
	_, err = db.ExecContext(t.Context(), "pragma journal_mode = delete")
	require.NoError(t, err)

	for topic, size := range map[string]int{"small": 1, "large": 1 << 16} {
		tx, err := db.BeginTx(t.Context(), nil)
		require.NoError(t, err)
		require.NoError(t, box.Publish(topic, message.NewMessageWithContext(outbox.InTx(t.Context(), tx), "1", make([]byte, size))))
		require.NoError(t, tx.Commit())
		file := filepath.Join(dir, "copy.json")
		const script = `ulimit -f 0; exec "$0" discard-outbox idempotency_outbox --yes --topic "$1" --save "$2"`
		cmd := exec.CommandContext(t.Context(), "sh", "-c", script, c.Program, topic, file)
		cmd.Env = append(os.Environ(), c.Env...)

		out, err := cmd.CombinedOutput()

		require.Error(t, err)
		want := "idempotency: nothing was changed: the messages couldn't be saved: write " + file + ": file too large"
		require.Equal(t, want, strings.TrimSpace(string(out)))
		require.NoFileExists(t, file)
	}
}

func TestArgumentsCannotControlTheTerminal(t *testing.T) {
	t.Parallel()
	const odd, escaped = "\x1b[2J\n", `\x1b[2J\n`
	dir := t.TempDir()
	file := filepath.Join(dir, "file"+odd)
	require.NoError(t, os.WriteFile(file, nil, 0o600))

	command.Fails(t, escaped, "status", "--"+odd)
	command.Fails(t, escaped, "write-migrations", "sqlite", file)
	require.Contains(t, command.Succeeds(t, "", "write-migrations", "sqlite", filepath.Join(dir, odd)), escaped)
}
