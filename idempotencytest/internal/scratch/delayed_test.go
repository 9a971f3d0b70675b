package scratch

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/idempotencytest/internal/proxy"
)

func TestOnlyTheLibrarysDelayedTablesAreRecognized(t *testing.T) {
	t.Parallel()

	for name, want := range map[string]struct{ holdsMessages, isDelayed bool }{
		"idempotency_outbox_delayed":             {true, true},
		`"shop".idempotency_mail_outbox_delayed`: {true, true},
		"idempotency_outbox":                     {true, false},
		"idempotency_outbox_delayed_outbox":      {true, false},
		"idempotency_outbox_lease":               {},
		"mail_outbox_delayed":                    {},
		"my_idempotency_outbox_delayed":          {},
	} {
		insert := proxy.Statement{Text: "insert into " + name + " values (1)", DuringEventTx: true}

		require.Equal(t, want.holdsMessages, holdsOutboxMessages(name), name)
		require.Equal(t, want.isDelayed, insert.DelaysOutsideEventTx(), name)
	}
}
