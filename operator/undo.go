package operator

import (
	"fmt"
	"net/url"
	"regexp"
	"slices"
	"strings"
)

// undo describes how to take back an action that succeeds even if its IDs are mistyped.
type undo struct {
	// notice replaces the action's usual notice, which would promise an effect.
	notice          string
	command, button string
}

var undos = map[string]undo{
	"pause": {
		notice:  "The pause is stored, but it only affects a handler with exactly this subscriber ID.",
		command: "resume",
		button:  "Resume",
	},
	"skip": {
		notice:  "The skip is stored, but it only takes effect if the subscriber ID and the event ID match exactly.",
		command: "forget",
		button:  "Process again",
	},
}

// commandNotice returns what the CLI prints after the change.
func (c *change) commandNotice() string {
	if !c.mayBeMistyped {
		return c.notice(c.events)
	}

	ids := []string{c.Of}
	if c.needsID() {
		ids = append(ids, c.ID)
	}

	u := undos[c.Name]
	return u.notice + " If you made a typo, take it back with:\n  " + commandLine(u.command, ids)
}

// pageNotice returns what the web UI shows after a change. The query comes from [change.result].
func pageNotice(query url.Values) string {
	name := query.Get("done")
	if u, ok := undos[name]; ok && query.Has("unverified") {
		return u.notice + " If you made a typo, take it back with " + u.button + " on the mistyped entry only."
	}

	return actions[name].notice(parseNumber(query.Get("events")))
}

// commandLine returns a command that passes exactly these IDs when it is pasted into bash or zsh. If the shell
// dropped a trailing space, the command would resume the real handler or delete the real event's claim.
func commandLine(command string, ids []string) string {
	words := []string{"idempotency", command}
	if slices.ContainsFunc(ids, func(id string) bool { return strings.HasPrefix(id, "-") }) {
		words = append(words, "--")
	}

	for _, id := range ids {
		words = append(words, shellQuote(id))
	}
	return strings.Join(words, " ")
}

var shellSafe = regexp.MustCompile(`^[\w./:@-]+$`)

func shellQuote(id string) string {
	if shellSafe.MatchString(id) {
		return id
	}
	if !strings.ContainsFunc(id, isInvisible) {
		return "'" + strings.ReplaceAll(id, "'", `'\''`) + "'"
	}

	// Invisible characters don't survive copying from a terminal, so they need escapes.
	var escaped strings.Builder
	for _, b := range []byte(id) {
		if shellSafe.Match([]byte{b}) {
			escaped.WriteByte(b)
		} else {
			fmt.Fprintf(&escaped, `\x%02x`, b)
		}
	}
	return "$'" + escaped.String() + "'"
}
