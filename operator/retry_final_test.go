package operator_test

import (
	"html"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/operator"
)

// awkwardName needs quotes in a shell, and looks like a flag.
const awkwardName = "-ship's $HOME"

// parkAwkward parks an event whose payload is "Bergen".
func (s *site) parkAwkward(t *testing.T, id string) {
	t.Helper()
	e := parked.Event{Name: awkwardName, SubscriberID: awkwardName, EventID: id, Key: "O-1", Message: message.NewMessage(id, []byte("Bergen"))}
	require.NoError(t, s.table().Park(t.Context(), e, parked.Failure{State: parked.Stuck, Error: "no rate", Attempts: 1}, parked.Limits{}))
}

// paste runs the command that pattern captures in text, with the arguments that a real shell makes of it.
func (s *site) paste(t *testing.T, text, pattern string) string {
	t.Helper()
	match := regexp.MustCompile(pattern).FindStringSubmatch(text)
	require.NotNil(t, match, text)
	words := shellWords(t, match[1])
	require.Equal(t, "idempotency", words[0])
	return s.run(t, words[1:]...)
}

func writePayload(t *testing.T, payload string) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "new payload")
	require.NoError(t, os.WriteFile(path, []byte(payload), 0o600))
	return path
}

func TestRetriesWarnThatAFailureMayBeFinal(t *testing.T) {
	t.Parallel()
	s := newQuietSite(t)
	s.parkAwkward(t, "placed/1")
	const bergen = "QmVyZ2Vu"

	for _, args := range [][]string{
		{"retry", "--", awkwardName, "placed/1"},
		{"retry-group", "--", awkwardName, parked.GroupOf("no rate")},
		{"retry-all", "--", awkwardName},
		{"correct", "--", awkwardName, "placed/1", writePayload(t, "Oslo")},
	} {
		for _, state := range []string{"retrying", "stuck"} {
			s.Exec(t, "update idempotency_parked set state = '"+state+"'")

			prompt, err := s.answer(t, "no\n", args...)

			require.ErrorContains(t, err, "you didn't type yes")
			require.Contains(t, prompt, "another failure may be final", args)
			require.Contains(t, prompt, "OnFinalFailure callback, that ends the event and deletes its payload", args)
			require.Equal(t, state == "stuck", strings.Contains(prompt, "Caution"), prompt)
			require.Contains(t, s.paste(t, prompt, `save the output of "(.*)"\.`), bergen, args)
		}

		out := s.run(t, append([]string{"--yes"}, args...)...)

		require.Equal(t, 1, strings.Count(out, "another failure may be final"), out)
	}
}

// The Retry buttons ask for no confirmation, so the warning has to be next to them.
func TestPageWarnsThatAFailureMayBeFinal(t *testing.T) {
	t.Parallel()
	s := newQuietSite(t)
	s.parkAwkward(t, "placed/1")
	of := "&of=" + url.QueryEscape(awkwardName)

	for _, query := range []string{"", "?event=placed/1", "?group=" + parked.GroupOf("no rate") + of, "?do=correct&id=1" + of} {
		page := html.UnescapeString(serve(t, operator.WithCorrections(operator.Handler(s.Store, anybody)), http.MethodGet, query))

		require.Contains(t, page, "failure may be final", query)
		require.Contains(t, s.paste(t, page, `save the output of(?: "|:</p>\s*<p><code>)(.*?)(?:"\.|</code>)`), "placed/1", query)
	}

	require.NotContains(t, serve(t, operator.Handler(s.Store, nil), http.MethodGet, ""), "may be final", "there are no buttons")
	require.Contains(t, html.UnescapeString(s.get(t, "?do=skip&of=billing&id=a+b")), "<code>idempotency skip billing 'a b'</code>")
}

func TestStatusSuggestsARetryThatCanBePasted(t *testing.T) {
	t.Parallel()
	s := newQuietSite(t)
	s.parkAwkward(t, "placed/1")
	other := parked.Event{Name: awkwardName, SubscriberID: awkwardName, EventID: "placed/2", Message: message.NewMessage("2", nil)}
	require.NoError(t, s.table().Park(t.Context(), other, parked.Failure{State: parked.Stuck, Error: "timeout"}, parked.Limits{}))

	out := s.paste(t, s.run(t, "status"), `To retry all parked events for .*, run: (.*)`)

	require.Contains(t, out, "A retry was requested for 2 events")
}

func TestSuggestedCommandsCanBePasted(t *testing.T) {
	t.Parallel()
	s := newQuietSite(t)
	s.parkAwkward(t, "placed/1")
	s.parkAwkward(t, "paid/1")
	prompt := func(args ...string) string {
		out, _ := s.answer(t, "no\n", args...)
		return out
	}

	const keepCopy = `to keep a copy, run "(.*)" first`
	require.Contains(t, s.paste(t, prompt("discard-key", "--", awkwardName, "placed/1"), keepCopy), "paid/1")
	require.Contains(t, s.paste(t, prompt("discard-group", "--", awkwardName, parked.GroupOf("no rate")), keepCopy), "placed/1")

	_, err := s.answer(t, "", "correct", "--", awkwardName, "placed/1", writePayload(t, "Oslo\n"))
	require.Error(t, err)
	require.Contains(t, s.paste(t, err.Error(), `run "(.*)" to save it as is`), "The correction was saved")

	require.Contains(t, s.paste(t, s.run(t, "parked", "placed/1"), `behind it, run: (.*)`), "Discarded 2 events")

	skipped := s.run(t, "skip", "--", awkwardName, "/shop `id`")
	require.Contains(t, s.paste(t, skipped, `or run "(.*)"\) and resend`), "The claim was deleted")
}
