package repairtest

import (
	"context"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
	"github.com/watermill-idempotency/idempotency/operator"
)

func skip(t *testing.T, d dbtest.Driver) {
	s := newService(t, d)
	s.start()

	out := s.run("skip", "label", "deadly")
	s.confirm("do=skip&of=batch&id=deadly")
	s.send("deadly", "deadly")
	s.send("next", "next")

	require.Regexp(t, "This handler won't process the event.*To process the event later, choose Process again", out)
	require.Contains(t, out, "no events have been processed under this subscriber ID")
	s.awaitSeen("label", "next")
	s.awaitSeen("batch", "next")
	s.requireShown("deadly", "someone skipped the event", "ann skipped the event for batch")
	require.ErrorContains(t, dbtest.ErrorOf(s.try("", "skip", "--yes", "count", "deadly")), "the handler processed the event")
	require.ErrorContains(t, dbtest.ErrorOf(s.try("", "skip", "--yes", "count", "")), "the value is empty")

	s.run("forget", "label", "deadly")
	s.send("deadly", "deadly")
	s.awaitSeen("label", "next", "deadly")
	s.awaitSeen("count", "deadly", "next")

	require.Contains(t, s.run("skip", "label", "dead"), "Make sure that you copied the full ID")
	s.park("parked", "")
	require.Contains(t, s.run("skip", "label", "parked"), "skipping it will delete its message")
	require.Empty(t, s.parked("label"))
	s.requireShown("parked", "skipped the event for label")
}

func skipWithASimilarID(t *testing.T, d dbtest.Driver) {
	s := newService(t, d)
	s.start()
	s.send("first", "first")

	// Some collations ignore case and trailing spaces, which would make these skips hit the real handler.
	for _, typed := range []string{"label ", "Label"} {
		require.Contains(t, s.run("skip", "--yes", typed, "second"), `Did you mean "label"?`)
		require.Contains(t, s.run("skip", "--yes", typed, "first"), `Did you mean "label"?`)
		s.run("forget", typed, "first")
	}

	s.send("first", "first")
	s.send("second", "second")
	s.awaitSeen("label", "first", "second")
}

func skipOfAHeldEvent(t *testing.T, d dbtest.Driver) {
	for _, end := range []string{"restart", "commit", "no restart"} {
		t.Run(end, func(t *testing.T) {
			t.Parallel()
			s := newService(t, d)
			handler := dbtest.Claim(t, s.Backend, "1")
			ctx, giveUp := context.WithCancel(t.Context())
			defer giveUp()
			var out logtest.Log
			result := make(chan error)
			go func() {
				result <- operator.Run(await.Unhurried(ctx), s.view, []string{"skip", "--yes", "shipping", "1"}, nil, &out)
			}()
			out.Await(t, "restart its instance now")

			switch end {
			case "restart":
				require.NoError(t, handler.Rollback(ctx))
				require.NoError(t, await.Receive(t, result))
			case "commit":
				require.NoError(t, handler.Commit(ctx, nil))
				require.ErrorContains(t, await.Receive(t, result), "the handler finished processing the event before it could be skipped")
			default:
				giveUp()
				require.ErrorContains(t, await.Receive(t, result), "a running handler still has this event locked")
				require.NoError(t, handler.Rollback(t.Context()))
			}

			require.Equal(t, end == "restart", strings.Contains(s.run("event", "1"), "skipped the event"))
		})
	}
}
