package main

import (
	"bufio"
	"context"
	"os"
	"os/exec"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/commandtest"
)

// A script's background jobs start with SIGINT ignored, so raising it again doesn't kill them.
func TestInterruptedCommandExitsIfSignalIsIgnored(t *testing.T) {
	t.Parallel()
	file := filepath.Join(t.TempDir(), "orders.db")
	c := command.With("DATABASE_URL=sqlite:" + file)
	c.Succeeds(t, "", "migrate")
	_, err := commandtest.OpenDB(t, "sqlite", file).ExecContext(t.Context(),
		`insert into idempotency_claim (subscriber_id, event_id, topic) values ('shipping', '1', 'orders')`)
	require.NoError(t, err)

	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	cmd := exec.CommandContext(ctx, "sh", "-c", `trap "" INT; exec "$0" forget shipping 1`, c.Program)
	cmd.Env = append(os.Environ(), c.Env...)
	_, err = cmd.StdinPipe() // An open stdin keeps the command waiting at its prompt.
	require.NoError(t, err)
	out, err := cmd.StdoutPipe()
	require.NoError(t, err)
	require.NoError(t, cmd.Start())
	_, err = bufio.NewReader(out).ReadString(':')
	require.NoError(t, err)

	require.NoError(t, cmd.Process.Signal(os.Interrupt))

	require.EqualError(t, cmd.Wait(), "exit status 1")
}
