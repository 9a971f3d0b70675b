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
		"idempotency: read outbox: context canceled":                      "read outbox: context canceled",
		"nothing was changed: idempotency: idempotency: context canceled": "nothing was changed: context canceled",
		"idempotency: one\nidempotency: two; idempotency: three":          "one\ntwo; three",
		"open /data/idempotency: no such file":                            "open /data/idempotency: no such file",
	} {
		require.Equal(t, want, errorText(errors.New(text)))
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
