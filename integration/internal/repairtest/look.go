package repairtest

import (
	"context"
	"database/sql"
	"regexp"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/outbox"
)

func searchForAPart(t *testing.T, d dbtest.Driver) {
	s := newService(t, d)
	s.start()
	s.send("placed/O-104", "")
	s.send("paid/O-104", "")
	s.send("placed/O-1042", "bad")
	s.openCall("O-104")
	s.Exec(t, "delete from idempotency_claim where subscriber_id = 'label' and event_id = 'paid/O-104'")

	s.requireShown("O-104", "placed/O-104", "paid/O-104", "capture/O-104", "invalid zip", "covered all stored processed events")
	s.requireShown("O-2", "No matches were found", "covered all stored processed events")
	s.requireShown("paid/O-104", "have no claim for this event", "label")
	require.NotContains(t, s.run("event", "placed/O-104"), "have no claim")
}

func blockedOutbox(t *testing.T, d dbtest.Driver) {
	s := newService(t, d)
	require.NoError(t, outbox.Migrate(t.Context(), s.Pool))
	box, err := outbox.New(t.Context(), s.Pool)
	require.NoError(t, err)
	require.NoError(t, dbtest.Deliver(t, s.Backend, func(ctx context.Context, _ *sql.Tx) error {
		return box.Publish("labels", message.NewMessageWithContext(ctx, "large", []byte("secret")), message.NewMessageWithContext(ctx, "small", nil))
	}))
	s.requireShown("", "idempotency_outbox")
	require.Contains(t, s.run("status"), "Nothing here needs you")
	earlier := "created_at - interval '2' hour"
	if d.Is("SQLite") {
		earlier = "datetime(created_at, '-2 hours')"
	}
	s.Exec(t, "update idempotency_outbox set created_at = "+earlier)
	page, out := s.requireShown("", "2 hours ago", "large", "labels")
	require.Contains(t, page, "1 problem needs attention")
	require.Contains(t, out, "1 thing needs you")
	s.requireShown("large", "not being published")
	s.requireShown("1", "may be waiting in an outbox")
	// Each overview would otherwise spend two seconds watching the old messages.
	s.Exec(t, "update idempotency_outbox set created_at = '2100-01-01 00:00:00'")
	require.Contains(t, s.run("outbox", "idempotency_outbox"), "secret")
	require.NotContains(t, s.run("outbox", "idempotency_outbox", "--no-payloads"), "secret")
	first := func() string { return regexp.MustCompile(`number (\d+)`).FindStringSubmatch(s.run("status"))[1] }

	large := first()
	s.confirm("do=discard-outbox&of=idempotency_outbox&id=" + large)

	s.requireShown("large", "ann discarded the message from the outbox", "for topic labels")
	s.requireShown("arg", "large")
	for _, wrong := range [][2]string{{"idempotency_outbox", large}, {"idempotency_outbox", "0"}, {"idempotency_outbox", ""}, {"seen", first()}} {
		require.ErrorContains(t, dbtest.ErrorOf(s.try("", "discard-outbox", "--yes", wrong[0], wrong[1])), "no match was found")
	}
	require.Contains(t, s.run("discard-outbox", "idempotency_outbox", first()), "small")
	require.Regexp(t, "(?s)Nothing here needs you.*idempotency_outbox +0 messages", s.run("status"))
}
