package operator_test

import (
	"maps"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/operator"
	"github.com/watermill-idempotency/idempotency/operator/internal/change"
)

// help runs a command line that doesn't need a store.
func help(t *testing.T, args ...string) (string, error) {
	t.Helper()
	var out strings.Builder
	err := operator.Run(t.Context(), nil, args, nil, &out)
	return out.String(), err
}

// listedCommands returns the name of each command in the general help.
func listedCommands(t *testing.T) []string {
	t.Helper()
	list, err := help(t, "--help")
	require.NoError(t, err)

	var commands []string
	for _, match := range regexp.MustCompile(`(?m)^  ([a-z][a-z-]+) `).FindAllStringSubmatch(list, -1) {
		commands = append(commands, match[1])
	}
	require.Subset(t, commands, []string{"status", "retry", "discard-outbox"})
	return commands
}

// shellWords splits a command line as a shell would.
func shellWords(t *testing.T, line string) []string {
	t.Helper()
	printed, err := exec.CommandContext(t.Context(), "bash", "-c", `printf '%s\0' `+line).Output()
	require.NoError(t, err)
	return strings.Split(strings.TrimSuffix(string(printed), "\x00"), "\x00")
}

func TestHelpDescribesOneCommand(t *testing.T) {
	t.Parallel()
	for _, command := range listedCommands(t) {
		for _, args := range [][]string{{"help", command}, {command, "--help"}, {"-h", command}, {command, "id", "-h"}} {
			out, err := help(t, args...)

			require.NoError(t, err, args)
			require.Regexp(t, `(?s)^Usage:\n  idempotency `+command+`\s.*Example:\n  idempotency `+command+`\s`, out, args)
			require.NotContains(t, out, "Inspect:", args)
		}
	}
}

func TestHelpWithoutAKnownCommandListsThemAll(t *testing.T) {
	t.Parallel()
	for _, args := range [][]string{{"help"}, {"--help"}, {"retyr", "--help"}} {
		out, err := help(t, args...)

		require.NoError(t, err, args)
		require.Contains(t, out, "Inspect:", args)
	}
}

func TestUsageErrorsAreShort(t *testing.T) {
	t.Parallel()
	for line, want := range map[string]string{
		"retyr":              `unknown command "retyr"`,
		"help retyr":         `unknown command "retyr"`,
		"retry billing":      "Usage:\n  idempotency retry SUBSCRIBER ID",
		"event":              "Usage:\n  idempotency event ID",
		"status --force":     "-force; pass --help",
		"replay a --table b": "your service's own binary",
		"migrate":            `unknown command "migrate"`,
	} {
		_, err := help(t, strings.Fields(line)...)

		require.ErrorContains(t, err, want, line)
		require.NotContains(t, err.Error(), "Inspect:", line)
	}
}

func TestMistypedCommandGetsASuggestion(t *testing.T) {
	t.Parallel()
	for line, want := range map[string]string{
		"stauts":                     `Did you mean "status"?`,
		"help stauts":                `Did you mean "status"?`,
		"Status":                     `Did you mean "status"?`,
		"retry_al billing":           `Did you mean "retry-all"?`,
		"retry-parked billing 1":     `Did you mean "parked" or "retry"?`,
		"froget billing --since now": `Did you mean "forget"?`,
		"dance":                      "list the commands",
	} {
		_, err := help(t, strings.Fields(line)...)

		require.Error(t, err, line)
		require.True(t, strings.HasSuffix(err.Error(), want), err.Error())
	}
}

// Ignoring the flag would forget more than the user asked for.
func TestMisplacedFinalFailuresIsRefused(t *testing.T) {
	t.Parallel()
	for _, line := range []string{"forget billing 1", "forget billing", "retry-all billing", "status"} {
		_, err := help(t, strings.Fields("--yes --final-failures "+line)...)

		require.ErrorContains(t, err, "pass --help", line)
	}
}

func TestEveryActionIsACommand(t *testing.T) {
	t.Parallel()

	require.Subset(t, listedCommands(t), slices.Collect(maps.Keys(change.Actions)))
}

// The examples refer to things that the site doesn't have, so they may fail, but only after their
// arguments and flags have been accepted.
func TestExamplesInHelpAreValid(t *testing.T) {
	t.Parallel()
	s := newQuietSite(t)
	files := strings.NewReplacer(" > parked.json", "", "discarded.json", t.TempDir()+"/discarded.json")

	for _, command := range listedCommands(t) {
		out, err := help(t, "help", command)
		require.NoError(t, err)
		_, examples, _ := strings.Cut(out, "Example:\n")

		for example := range strings.Lines(examples) {
			args := shellWords(t, files.Replace(example))[1:]

			if _, err := s.answer(t, "no\n", args...); err != nil {
				require.NotRegexp(t, "pass --help|needs a time", err.Error(), example)
			}
		}
	}
}
