package operator_test

import (
	"encoding/json"
	"html"
	"net/http"
	"net/url"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/tables/outboxes"
	"github.com/watermill-idempotency/idempotency/operator"
)

const (
	firstMessage   = "?outbox=idempotency_outbox&number=1"
	correctMessage = "?do=correct-outbox&of=idempotency_outbox&id=1"
	setAside       = "?do=set-aside&of=idempotency_outbox&id=1"
	resendEdited   = "?do=resend&of=idempotency_outbox_aside&id=1&edit=1"
)

func (s *site) blockOutboxWith(t *testing.T, payload string) {
	t.Helper()
	s.BlockOutbox(t, "labels")
	envelope, err := json.Marshal(outboxes.Envelope{Topic: "labels", UUID: "labels", Payload: []byte(payload)})
	require.NoError(t, err)
	_, err = s.Pool.Exec(t.Context(), "update idempotency_outbox set payload = $1", envelope)
	require.NoError(t, err)
}

func (s *site) waitingMessage(t *testing.T) (envelope outboxes.Envelope) {
	t.Helper()
	var stored []byte
	require.NoError(t, s.Pool.QueryRow(t.Context(), "select payload from idempotency_outbox").Scan(&stored))
	require.NoError(t, json.Unmarshal(stored, &envelope))
	return envelope
}

// editMessage previews a correction as a browser would, and returns the form that saves it.
func (s *site) editMessage(t *testing.T, query, topic string, edit func(text string) string) url.Values {
	t.Helper()
	form := s.look(t, query)
	text := regexp.MustCompile(`(?s)<textarea[^>]*>\n(.*?)</textarea>`).FindStringSubmatch(s.get(t, query))[1]
	text = strings.ReplaceAll(html.UnescapeString(text), "\r\n", "\n")
	form.Set("answer", strings.ReplaceAll(edit(text), "\n", "\r\n"))
	form.Set("topic", topic)

	code, body := s.post(t, query, form)
	require.Equal(t, http.StatusOK, code, body)
	require.Contains(t, html.UnescapeString(body), `action="`+query+`"`)
	form.Set("preview", regexp.MustCompile(`name="preview" value="(\w+)"`).FindStringSubmatch(body)[1])
	return form
}

func unedited(text string) string { return text }

func TestPageOffersACorrectionFirst(t *testing.T) {
	t.Parallel()
	s := newQuietSite(t)
	s.BlockOutbox(t, "labels")

	require.Contains(t, html.UnescapeString(s.get(t, "")), firstMessage+`">Repair the message`)
	require.Regexp(t, "(?s)>Correct<.*>Set aside<.*>Discard<.*no queue for labels", s.get(t, firstMessage))

	withoutCorrections := operator.Handler(s.Store, anybody)
	require.Regexp(t, "(?s)idempotency correct-outbox idempotency_outbox 1 FILE.*>Set aside<",
		serve(t, withoutCorrections, http.MethodGet, firstMessage))
	for _, query := range []string{correctMessage, resendEdited} {
		require.Contains(t, serve(t, withoutCorrections, http.MethodPost, query), "turned off")
	}
}

func TestPageLinksToTheAuditLogOfOutboxes(t *testing.T) {
	t.Parallel()
	s := newQuietSite(t)
	s.BlockOutbox(t, "labels")
	require.Contains(t, s.get(t, ""), `href="?changes="`)

	s.post(t, setAside, s.look(t, setAside))

	page := s.get(t, "?changes=")
	require.Regexp(t, "(?s)Outboxes and calls.*set the message aside", page)
	require.NotContains(t, page, "Pause")
}

func TestPageKeepsThePayloadIfOnlyTheTopicChanges(t *testing.T) {
	t.Parallel()
	for name, payload := range map[string]string{
		"empty": "", "JSON": `{"a":"<"}`, "mixed line endings": "{\r\n\"a\":1\n}", "byte order mark": "\ufeffa\n",
		"binary": "\xff\x00", "large": strings.Repeat("a", 2<<20),
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newQuietSite(t)
			s.blockOutboxWith(t, payload)

			_, body := s.post(t, correctMessage, s.editMessage(t, correctMessage, " declines ", unedited))

			require.Contains(t, body, "The message was corrected")
			require.Equal(t, "declines", s.waitingMessage(t).Topic)
			require.Equal(t, payload, string(s.waitingMessage(t).Payload))
		})
	}
}

func TestPageSavesOnlyThePreviewedTopic(t *testing.T) {
	t.Parallel()
	s := newQuietSite(t)
	s.BlockOutbox(t, "labels")
	form := s.editMessage(t, correctMessage, "declines", unedited)
	form.Set("topic", "other")

	code, body := s.post(t, correctMessage, form)

	require.Equal(t, http.StatusConflict, code)
	require.Regexp(t, "(?s)Nothing was saved.*topic: other", body)
	require.Equal(t, "labels", s.waitingMessage(t).Topic)
}

func TestPageSetsAsideAndResendsOnceDespiteDoubleTaps(t *testing.T) {
	t.Parallel()
	s := newQuietSite(t)
	s.blockOutboxWith(t, strings.Repeat("a", 2<<20))
	tapTwice := func(query string, form url.Values, want string) {
		for range 2 {
			code, body := s.post(t, query, form)
			require.Equal(t, http.StatusOK, code)
			require.Regexp(t, want, body)
		}
	}

	require.Contains(t, s.get(t, setAside), "Later messages will overtake")
	tapTwice(setAside, s.look(t, setAside), "(?s)The message was set aside.*1 problem needs attention.*no queue for labels")

	require.Contains(t, s.get(t, firstMessage), "has been set aside")
	require.Contains(t, s.get(t, "?event=queue+for"), "Set-aside messages")
	for _, query := range []string{"", "?outbox=idempotency_outbox_aside", "?event=labels"} {
		require.NotContains(t, serve(t, operator.Handler(s.Store, nil), http.MethodGet, query), "no queue for labels")
	}
	require.NotContains(t, serve(t, operator.Handler(s.Store, nil), http.MethodGet, "?event=queue+for"), "Set-aside messages")

	form := s.editMessage(t, resendEdited, "labels", func(string) string { return "small" })
	tapTwice(resendEdited, form, "The message is back in the outbox")

	require.Equal(t, outboxes.Envelope{Topic: "labels", UUID: "labels", Payload: []byte("small")}, s.waitingMessage(t))
	require.NotContains(t, s.get(t, ""), "Set-aside messages")
}

func TestRedirectRefusesPastedPunctuation(t *testing.T) {
	t.Parallel()
	s := newQuietSite(t)
	s.BlockOutbox(t, "labels")

	for _, topic := range []string{`"declines"`, "“declines”", "declines.", "declines,"} {
		s.refuses(t, "a quote or punctuation", "correct-outbox", "idempotency_outbox", "1", "--to", topic)
		s.refuses(t, "a quote or punctuation", "correct-outbox", "idempotency_outbox", "--topic", "labels", "--to", topic)
	}
	s.run(t, "correct-outbox", "idempotency_outbox", "--topic", "labels", "--to", "declines.", "--exact")

	require.Equal(t, "declines.", s.waitingMessage(t).Topic)
}

func TestRepairsSayThatOtherQueuesMayHaveTheMessage(t *testing.T) {
	t.Parallel()
	const warning = "other queues or consumers may already have the message"
	s := newQuietSite(t)
	s.BlockOutbox(t, "labels")
	requireWarning := func(table string, commands ...string) {
		for _, command := range commands {
			for _, target := range []string{" 1", " --topic labels", " --help"} {
				out, _ := s.answer(t, "no\n", strings.Fields(command+" "+table+target)...)
				require.Contains(t, out, warning, command+target)
			}
			require.Contains(t, s.get(t, "?id=1&of="+table+"&do="+strings.Fields(command)[0]), warning)
		}
	}

	require.Contains(t, strings.Join(strings.Fields(s.run(t, "status")), " "), warning)
	requireWarning("idempotency_outbox", "correct-outbox --to other", "set-aside", "discard-outbox")
	s.run(t, "set-aside", "idempotency_outbox", "1")
	requireWarning("idempotency_outbox_aside", "resend", "discard-outbox")
}
