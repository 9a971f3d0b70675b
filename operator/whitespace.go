package operator

import (
	"fmt"
	"strings"
	"unicode"

	"github.com/watermill-idempotency/idempotency/operator/internal/display"
)

// WhitespaceWarnings points out stray whitespace in the IDs of a request.
func (r changeRequest) WhitespaceWarnings() []string {
	return whitespaceWarnings(r.ActionName, []string{r.Owner, r.ID})
}

// whitespaceWarnings returns a warning for each ID among a command's arguments that has stray
// whitespace. A real ID can contain any of these characters, so trimming the ID could change the
// wrong event.
func whitespaceWarnings(command string, args []string) []string {
	var warnings []string
	for i, label := range idLabels(command) {
		if i >= len(args) || !hasStrayWhitespace(args[i]) {
			continue
		}

		warnings = append(warnings, fmt.Sprintf(
			"Caution: the %s %q contains whitespace or an invisible character. "+
				"Check that this is intentional, since such characters often come from pasting or from a file "+
				"with CRLF line endings.",
			label, display.Truncate(args[i], display.MaxLine)))
	}
	return warnings
}

// idLabels names the leading arguments of a command that are IDs, as opposed to a file name or an
// answer.
func idLabels(command string) []string {
	if act, isAction := actions[command]; isAction {
		return act.kind.idLabels()
	}
	return readCommands[command].idLabels
}

func (k targetKind) idLabels() []string {
	switch k {
	case kindHandler, kindAllParked:
		return []string{"subscriber ID"}
	case kindGroup:
		return []string{"subscriber ID", "group"}
	case kindOutbox:
		return []string{"outbox name", "message number"}
	case kindCall:
		return []string{"call name", "operation key"}
	case kindEvent, kindParked, kindKey:
		return []string{"subscriber ID", "event ID"}
	}
	return nil
}

// hasStrayWhitespace allows plain spaces inside an ID, because the event ID of every CloudEvent has
// one.
func hasStrayWhitespace(id string) bool {
	return strings.Trim(id, " ") != id || strings.ContainsFunc(id, isInvisible)
}

// isInvisible is true for all whitespace but the plain space, and for characters such as the byte
// order mark.
func isInvisible(r rune) bool {
	return r != ' ' && unicode.In(r, unicode.White_Space, unicode.Cc, unicode.Cf)
}
