package releases

import (
	"bufio"
	"context"
	"database/sql"
	"os/exec"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	_ "github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/installtest"
	"github.com/watermill-idempotency/idempotency/outbox"
)

// addNamedOutbox publishes to two outboxes of the checkout while the release forwards. The release must leave the named one alone.
func (p program) addNamedOutbox(t *testing.T, release, driver, address string) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 5*time.Minute)
	defer cancel()
	installtest.Run(t, p.Dir, nil, release, "-serve", address)
	cmd := exec.CommandContext(ctx, release, "-serve", "-forward", address)
	cmd.Dir, cmd.Stderr = p.Dir, t.Output()
	output, err := cmd.StdoutPipe()
	require.NoError(t, err)
	require.NoError(t, cmd.Start())
	t.Cleanup(func() { _ = cmd.Wait() })
	db, err := sql.Open(driver, address)
	require.NoError(t, err)
	defer func() { require.NoError(t, db.Close()) }()
	publish := func(name, uuid string) *outbox.Outbox {
		require.NoError(t, outbox.Migrate(ctx, db, outbox.WithName(name)))
		box, err := outbox.New(ctx, db, outbox.WithName(name))
		require.NoError(t, err)
		tx, err := db.BeginTx(ctx, nil)
		require.NoError(t, err)
		require.NoError(t, box.Publish("labels", message.NewMessageWithContext(outbox.InTx(ctx, tx), uuid, nil)))
		require.NoError(t, tx.Commit())
		return box
	}

	commands := publish("commands", "command")
	publish("", "event")

	first, err := bufio.NewReader(output).ReadString('\n')
	require.NoError(t, err)
	require.Equal(t, "event\n", first)
	waiting, _, err := commands.Backlog(ctx)
	require.NoError(t, err)
	require.Equal(t, 1, waiting)
}
