package outboxes

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestWhichAttemptReplacesAFailure(t *testing.T) {
	t.Parallel()
	saved := Attempt{Number: 5, Error: "no queue"}
	for name, test := range map[string]struct {
		later Attempt
		after time.Duration
	}{
		"the same error":     {saved, RefreshInterval / 2},
		"another error":      {Attempt{Number: 5, Error: "too large"}, 0},
		"a hang":             {Attempt{Number: 5, IsHung: true}, precedenceTime},
		"an earlier message": {Attempt{Number: 4, IsHung: true}, 0},
		"a later message":    {Attempt{Number: 6}, precedenceTime},
	} {
		for age := time.Duration(0); age < staleAfter; age += time.Second {
			failure := Failure{Attempt: saved, readAt: time.Time{}.Add(age)}

			require.Equal(t, age >= test.after, failure.yieldsTo(test.later), "%s after %s", name, age)
		}
	}
}
