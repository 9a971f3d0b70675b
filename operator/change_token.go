package operator

import (
	"fmt"
	"strings"
)

// isSameGroup reports whether two tokens differ at most in their cutoff. Every token has the form
// "name.cutoff.group", where the cutoff excludes the events that joined the group after the token
// was issued.
func isSameGroup(a, b string) bool {
	partsA := strings.Split(a, ".")
	partsB := strings.Split(b, ".")
	if len(partsA) != len(partsB) {
		return false
	}

	last := len(partsA) - 1
	return partsA[0] == partsB[0] && partsA[last] == partsB[last]
}

// tokenCutoff returns the middle part of a token.
func tokenCutoff(token string) string {
	_, afterName, _ := strings.Cut(token, ".")
	cutoff, _, _ := strings.Cut(afterName, ".")
	return cutoff
}

// checkToken accepts an outdated token for the right group, because the action then leaves the
// newer events alone.
func (c *change) checkToken(token string) error {
	if token == "" {
		return errStale
	}
	if !isSameGroup(token, c.Version()) {
		return fmt.Errorf("%w: the token is not from this group or ordering key; look at it again", errRefused)
	}
	return nil
}
