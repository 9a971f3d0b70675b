package operator_test

import (
	"fmt"
	"html"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
)

// takeBack runs the command that the output suggests, with the arguments that a real shell makes of it.
func (s *site) takeBack(t *testing.T, out string) {
	t.Helper()

	match := regexp.MustCompile(`undo it with:\n  idempotency (.*)`).FindStringSubmatch(out)
	require.NotNil(t, match, out)

	s.run(t, shellWords(t, match[1])...)
}

func TestUnknownSubscriberIsAcceptedWithAWarning(t *testing.T) {
	t.Parallel()
	s := newPausedSite(t)
	s.stick(t, "placed", "no rate", "")
	s.Exec(t, `delete from idempotency_claim where subscriber_id = 'billing';
		insert into idempotency_claim values ('mail/create-label', '1', now(), 'orders')`)
	s.fail(t, "failed", "timeout")

	for typed, similar := range map[string]string{
		"create-label":      `mail/create-label" or "` + label,
		label + "\r":        label,
		"eu." + label:       label,
		"Shop.Create_Label": label,
		"shop.create-lable": label,
		"shippng":           "shipping",
		"capture ":          "billing.capture",
		"biling":            "billing",
	} {
		// The claim of the first skip must not make the typo look like a real handler.
		for _, id := range []string{"order/8", "order/9"} {
			out := s.run(t, "skip", "--yes", typed, id)

			require.Contains(t, out, `Did you mean "`+similar+`"?`, typed)
			require.NotContains(t, out, "is skipped", typed)
		}
	}

	require.NotContains(t, s.run(t, "skip", "--yes", "audit", "order/9"), "similar")
	for _, known := range []string{label, "billing", "billing.capture"} {
		out := s.run(t, "skip", "--yes", known, "order/9")

		require.Contains(t, out, "The event is skipped", known)
		require.NotContains(t, out, "similar", known)
	}
}

func TestMistypedPauseCanBeTakenBack(t *testing.T) {
	t.Parallel()
	s := newPausedSite(t)

	out := s.run(t, "pause", "--yes", label+"\r")

	require.Contains(t, out, fmt.Sprintf("Did you mean %q?", label))
	require.NotRegexp(t, "has stopped|will stop the handler", out)
	require.Contains(t, s.run(t, "status"), "No processed events were found for this subscriber ID")

	s.takeBack(t, out)

	status := s.run(t, "status")
	require.Equal(t, 1, strings.Count(status, "has been paused"))
	require.Contains(t, status, label+" has been paused")
}

func TestMistypedSkipCanBeTakenBack(t *testing.T) {
	t.Parallel()
	s := newQuietSite(t)

	for _, key := range []idempotency.Key{
		{SubscriberID: "billing ", EventID: "order/1"},
		{SubscriberID: "billing", EventID: "order/1\r"},
		{SubscriberID: "billing", EventID: "it's\u00a0a"},
		{SubscriberID: "biling", EventID: `-it's $HOME\n`},
	} {
		out := s.run(t, "skip", "--yes", "--", key.SubscriberID, key.EventID)
		require.NotContains(t, out, "is skipped")

		s.takeBack(t, out)

		record, err := s.Store.Lookup(t.Context(), key)
		require.NoError(t, err)
		require.Nil(t, record)
	}

	s.refuses(t, "the handler processed the event", "skip", "billing", "order/1")
}

// Such a skip deletes the message, so it must not be presented as something that can be taken back.
func TestSkipOfAParkedEventIsCertain(t *testing.T) {
	t.Parallel()
	s := newQuietSite(t)
	s.stick(t, "placed ", "no rate", "")

	require.Contains(t, s.run(t, "skip", "--yes", "billing.capture", "placed "), "The event is skipped")
}

func TestWebUIPromisesNothingForAnUnknownSubscriber(t *testing.T) {
	t.Parallel()
	s := newQuietSite(t)

	for query, button := range map[string]string{"?do=pause&of=biling": "Resume", "?do=skip&of=biling&id=9": "Process again"} {
		require.Contains(t, html.UnescapeString(s.get(t, query)), `Did you mean "billing"?`)

		_, body := s.post(t, query, s.look(t, query))

		require.Contains(t, body, "undo it by choosing "+button)
		require.Contains(t, body, ">"+button+"</a>")
		require.NotRegexp(t, "is skipped|will stop the handler", body)
	}
}
