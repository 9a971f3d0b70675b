package operator

import (
	"fmt"
	"strings"
)

// checkToken returns an error unless token was issued for the change's group or ordering key.
//
// A token limits a bulk change to the events that the user saw. It comes from a [parkedGroup], a
// [failureGroup] or a [keyQueue], and has the form "name.cutoff.group". The outer parts identify
// the set of events, and the cutoff excludes those that joined it later. An outdated token is
// therefore accepted, because the action leaves the newer events alone.
func (c *change) checkToken(token string) error {
	if token == "" {
		return errStale
	}
	if !isSameGroup(token, c.Version()) {
		return fmt.Errorf("%w: this token is for a different group or ordering key; "+
			"look up the group or event again to get the right token", errRefused)
	}
	return nil
}

// isSameGroup reports whether two tokens differ at most in their cutoff. A token that the user
// entered may have any number of parts.
func isSameGroup(a, b string) bool {
	partsA := strings.Split(a, ".")
	partsB := strings.Split(b, ".")
	if len(partsA) != len(partsB) {
		return false
	}

	last := len(partsA) - 1
	return partsA[0] == partsB[0] && partsA[last] == partsB[last]
}

// formatToken builds a token in the format described at [change.checkToken].
func formatToken(name, cutoff, group string) string {
	return name + "." + cutoff + "." + group
}
