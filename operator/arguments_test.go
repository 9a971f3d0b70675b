package operator_test

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/tables/outboxes"
)

func TestSuggestedCommandTellsNULFromItsEscape(t *testing.T) {
	t.Parallel()
	const withNUL, withEscape = "a\x00b", `a\u0000b`

	for topic, lookalike := range map[string]string{withNUL: withEscape, withEscape: withNUL} {
		t.Run(fmt.Sprintf("%q", topic), func(t *testing.T) {
			t.Parallel()
			s := newQuietSite(t)
			s.blockOutboxWith(t, "")
			s.Exec(t, "delete from idempotency_outbox")
			s.storeAside(t, topic)
			s.storeAside(t, lookalike)

			command := regexp.MustCompile(`resend \S+ --topic .*`).FindString(s.run(t, "status"))
			s.run(t, shellWords(t, command)...)

			require.Equal(t, topic, s.waitingMessage(t).Topic)
		})
	}
}

// A script leaves out a value when one of its variables is unset.
func TestNoFlagTakesAnotherAsItsValue(t *testing.T) {
	t.Parallel()
	list, err := help(t, "--help")
	require.NoError(t, err)
	flags := regexp.MustCompile(`(?m)^  -(-[a-z-]+) [A-Z]`).FindAllStringSubmatch(list, -1)
	require.Greater(t, len(flags), 5)

	for _, flag := range flags {
		for _, name := range []string{flag[1], "-" + flag[1]} {
			for _, next := range []string{"--yes", "-yes", "--unknown", "--", "-"} {
				_, err := help(t, "resend", "idempotency_outbox_aside", name, next, "1")

				require.ErrorContains(t, err, name+" needs a value, but is followed by")
			}
		}
	}

	text, err := help(t, "resend", "--to", "--help")
	require.NoError(t, err)
	require.Contains(t, text, "Usage:")
}

func TestSuggestedCommandsPassATopicThatStartsWithADash(t *testing.T) {
	t.Parallel()
	s := newQuietSite(t)
	s.BlockOutbox(t, "--yes")

	for _, name := range []string{"set-aside", "resend"} {
		command := regexp.MustCompile(name + ` \S+ '?--topic.*`).FindString(s.run(t, "status"))
		require.Contains(t, s.run(t, shellWords(t, command)...), "1 message.")
	}
	s.run(t, "correct-outbox", "idempotency_outbox", "--topic=--yes", "--to=-labels")

	require.Equal(t, "-labels", s.waitingMessage(t).Topic)
}

func (s *site) storeAside(t *testing.T, topic string) {
	t.Helper()
	envelope, err := json.Marshal(outboxes.Envelope{Topic: topic, UUID: "1"})
	require.NoError(t, err)

	var number string
	const insert = `insert into idempotency_outbox (uuid, payload, transaction_id)
		values ('1', $1, pg_current_xact_id()) returning "offset"::text`
	require.NoError(t, s.Pool.QueryRow(t.Context(), insert, envelope).Scan(&number))
	s.run(t, "set-aside", "idempotency_outbox", number)
}

func TestNoCommandPrintsAnArgumentRaw(t *testing.T) {
	t.Parallel()
	s := newPausedSite(t)
	s.blockOutboxWith(t, "{}")
	dir := t.TempDir()
	require.NoError(t, os.WriteFile(filepath.Join(dir, "payload"), []byte("[]"), 0o600))
	valid := strings.NewReplacer(
		"SUBSCRIBER", label, "OUTBOX", "idempotency_outbox", "NUMBER", "1", "ID", "1", "TOPIC", "labels",
		"TIME", "2020-03-01T09:30:00Z", "AGE", "400d", "FILE", filepath.Join(dir, "payload"),
	)

	lines := []string{
		"COMMAND", "help COMMAND", "status --flag", "status ---flag", "status --json=VALUE",
		"resend OUTBOX NUMBER", "resend OUTBOX --topic TOPIC", "set-aside OUTBOX_aside NUMBER",
		"correct-outbox OUTBOX_aside --topic TOPIC --to TOPIC", "correct-outbox OUTBOX NUMBER --to TOPIC",
		"discard-outbox OUTBOX --topic TOPIC --save FILE", "discard-outbox OUTBOX --topic TOPIC --save FILE/copy",
		"retry-group SUBSCRIBER GROUP --yes --token TOKEN",
	}
	list, err := help(t, "--help")
	require.NoError(t, err)
	for _, usage := range regexp.MustCompile(`(?m)^  ([a-z][a-z-]+(?: \S+)*)`).FindAllStringSubmatch(list, -1) {
		lines = append(lines, strings.NewReplacer("[", "", "]", "").Replace(usage[1]))
	}
	require.Subset(t, lines, []string{"correct SUBSCRIBER ID FILE", "purge-calls NAME --older-than AGE"})

	for _, line := range lines {
		words := strings.Fields(line)
		for i := range words {
			words[i] = valid.Replace(words[i])
		}

		// No command gets past its prompt, so each one finds the same data.
		for i := range words {
			for _, odd := range []string{"\x1b[2J\r\u202e\n¶\t", "\x9b"} {
				args := slices.Clone(words)
				stem, isAside := strings.CutSuffix(args[i], "_aside")
				args[i] = stem + odd
				if isAside {
					args[i] += "_aside"
				}

				out, err := s.answer(t, "no\n", args...)

				for _, raw := range []string{"\x1b", "\r", "\u202e", "\n¶", "¶\t", "\x9b"} {
					require.NotContains(t, fmt.Sprint(out, err), raw, "%q", args)
				}
			}
		}
	}
}
