package operator_test

import (
	"encoding/json"
	"html"
	"io"
	"net/http"
	"regexp"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/outboxes"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/operator"
)

// metadataRepairs has each command that corrects metadata. Those for one message have a form too.
var metadataRepairs = []string{
	"correct billing 1", "correct-outbox idempotency_outbox 1", "resend idempotency_outbox_aside 1",
	"correct-outbox idempotency_outbox --topic labels", "resend idempotency_outbox_aside --topic labels",
}

// newMetadataSite stores a binary message for a command, and returns a function that reads its metadata afterward.
func newMetadataSite(t *testing.T, command string) (*site, func() message.Metadata) {
	t.Helper()
	s := newQuietSite(t)
	const payload = "\x00\xff"
	entries := message.Metadata{"event_id": "placed", "stack": "secret", "lang": "nb"}

	if strings.HasPrefix(command, "correct billing") {
		s.stick(t, "placed", "no zip", payload)
		_, err := s.Pool.Exec(t.Context(), "update idempotency_parked set metadata = $1",
			tables.EncodeMetadata(&message.Message{Metadata: entries, Payload: []byte(payload)}))
		require.NoError(t, err)

		return s, func() message.Metadata {
			content, err := s.table().Content(t.Context(), 1, 1000)
			require.NoError(t, err)
			require.Equal(t, payload, string(content.Correction), "the previous release goes by this")
			return content.Metadata
		}
	}

	s.BlockOutbox(t, "labels")
	envelope, err := json.Marshal(outboxes.Envelope{Topic: "labels", UUID: "1", Payload: []byte(payload), Metadata: entries})
	require.NoError(t, err)
	_, err = s.Pool.Exec(t.Context(), "update idempotency_outbox set payload = $1", envelope)
	require.NoError(t, err)
	if strings.HasPrefix(command, "resend") {
		s.run(t, "set-aside", "idempotency_outbox", "1")
	}

	return s, func() message.Metadata {
		require.Equal(t, payload, string(s.waitingMessage(t).Payload))
		return s.waitingMessage(t).Metadata
	}
}

func TestCommandsCorrectMetadata(t *testing.T) {
	t.Parallel()
	for _, command := range metadataRepairs {
		t.Run(command, func(t *testing.T) {
			t.Parallel()
			s, stored := newMetadataSite(t, command)
			for flags, want := range map[string]string{
				"--set-metadata event_id=other":                 "can identify the event",
				"--remove-metadata event_id":                    "can identify the event",
				"--set-metadata ce_source=other":                "can identify the event",
				"--set-metadata _watermill_message_uuid=other":  "can identify the event",
				"--remove-metadata idempotency_republished":     "to recognize a copy",
				"--remove-metadata Stack":                       "no metadata named",
				"--remove-metadata=":                            "no metadata named",
				"--set-metadata key=":                           "is empty",
				"--set-metadata key":                            "NAME=VALUE",
				"--set-metadata key=\xff":                       "invalid UTF-8",
				"--set-metadata lang=en --remove-metadata lang": "named twice",
			} {
				s.refuses(t, want, strings.Fields(command+" "+flags)...)
			}
			args := strings.Fields(command + " --remove-metadata stack --set-metadata key=O=1 --set-metadata lang=en")

			hidden, _ := s.answer(t, "no\n", append(args, "--no-payloads")...)
			out, err := s.answer(t, "yes\n", args...)

			require.NoError(t, err)
			require.Regexp(t, "(?s)O=1.*stack", out)
			require.Contains(t, out, "ordering key")
			require.Equal(t, message.Metadata{"event_id": "placed", "key": "O=1", "lang": "en"}, stored())
			require.NotRegexp(t, "secret|O=1", hidden+s.run(t, "event", "placed", "--no-payloads")+s.run(t, "changes", ""))
		})
	}
}

func TestPageCorrectsMetadata(t *testing.T) {
	t.Parallel()
	for i, query := range []string{correctFirst, correctMessage, resendEdited} {
		t.Run(query, func(t *testing.T) {
			t.Parallel()
			s, stored := newMetadataSite(t, metadataRepairs[i])
			form := s.look(t, query)
			form.Set("topic", "labels")
			form.Set("answer", "")
			form.Set("remove", "stack\r\n")
			post := func(entries string, wantCode int, want string) {
				t.Helper()
				form.Set("set", entries)
				code, body := s.post(t, query, form)
				require.Equal(t, wantCode, code)
				require.Regexp(t, want, html.UnescapeString(body))
				if preview := regexp.MustCompile(`name="preview" value="(\w+)"`).FindStringSubmatch(body); preview != nil {
					form.Set("preview", preview[1])
				}
			}

			post("event_id=other", http.StatusUnprocessableEntity, "can identify the event")
			post("key = O-1", http.StatusUnprocessableEntity, "(?s)a space around.*>key = O-1</textarea>")
			post("key=O-2", http.StatusOK, `(?s)\+ metadata key: O-2.*- metadata stack: secret`)
			post("key=O-1\r\nlang=en", http.StatusConflict, "Nothing was saved")
			for range 2 {
				post("key=O-1\r\nlang=en", http.StatusOK, "A retry was requested|was corrected|is back in the outbox")
			}

			require.Equal(t, message.Metadata{"event_id": "placed", "key": "O-1", "lang": "en"}, stored())
		})
	}
}

func TestCorrectionKeepsMetadataThatWasSavedDuringTheQuestion(t *testing.T) {
	t.Parallel()
	for _, command := range metadataRepairs[:2] {
		s, stored := newMetadataSite(t, command)
		person := slowPerson{strings.NewReader("yes\n"), func() { s.run(t, strings.Fields(command+" --set-metadata lang=sv")...) }}

		err := operator.Run(await.Unhurried(t.Context()), s.Store, strings.Fields(command+" --set-metadata lang=en"), person, io.Discard)

		require.ErrorContains(t, err, "updated after you last viewed it")
		require.Equal(t, "sv", stored()["lang"])
	}
}

// A retry that has lost its lease only compares the context column.
func TestEachCorrectionOfMetadataOutdatesARetry(t *testing.T) {
	t.Parallel()
	s, _ := newMetadataSite(t, metadataRepairs[0])

	var contexts [2]string
	for i, entry := range []string{"lang=sv", "lang=en"} {
		s.run(t, "correct", "billing", "1", "--set-metadata", entry)
		require.NoError(t, s.Pool.QueryRow(t.Context(), "select context::text from idempotency_parked").Scan(&contexts[i]))
	}

	require.NotEqual(t, contexts[0], contexts[1])
}
