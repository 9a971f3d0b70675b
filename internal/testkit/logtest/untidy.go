package logtest

import (
	"fmt"
	"regexp"
	"sync/atomic"
)

// untidy matches a line of the library whose error is nil or repeats the prefix.
var untidy = regexp.MustCompile(`msg="(idempotency|parking): .* err(or)?=<nil>|` +
	`msg="idempotency: .* err(or)?="(([^"\\]|\\.)*([:;] |\\n))?idempotency: `)

var untidyLine atomic.Pointer[string]

// CheckTidy returns an error if any [Log] has recorded a line that bypassed logs.Tidy.
func CheckTidy() error {
	if line := untidyLine.Load(); line != nil {
		return fmt.Errorf("this line's error is nil or repeats the prefix; wrap its logger in logs.Tidy: %s", *line)
	}
	return nil
}

func noteIfUntidy(line string) {
	if untidy.MatchString(line) {
		untidyLine.Store(&line)
	}
}
