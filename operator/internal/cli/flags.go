package cli

import (
	"errors"
	"flag"
	"fmt"
	"io"
	"strings"

	"github.com/watermill-idempotency/idempotency/operator/internal/change"
)

// cliFlags holds the values of the flags, which [helpText] describes.
type cliFlags struct {
	json          bool
	yes           bool
	exact         bool
	noPayloads    bool
	finalFailures bool
	token         string
	since         string
	topic         string
	savePath      string

	// hasSince is true even if the flag's value is empty, as happens when a script passes an unset
	// variable.
	hasSince bool
}

// parseArgs separates the flags from the command and its arguments. Flags may appear anywhere
// before "--". If the error is [flag.ErrHelp], the words are returned too, since they may name a
// command.
func parseArgs(args []string) (cliFlags, []string, error) {
	var flags cliFlags
	set := newFlagSet(&flags)

	// Package flag stops at the first word that isn't a flag, so parsing resumes after each such
	// word.
	var words []string
	for {
		err := set.Parse(args)
		if errors.Is(err, flag.ErrHelp) {
			return cliFlags{}, append(words, set.Args()...), err
		}
		if err != nil {
			// In an unquoted time, an offset such as -0700 looks like a flag.
			if flags.hasSince {
				err = fmt.Errorf("%w; %s", err, quoteTimeHint)
			}
			return cliFlags{}, nil, fmt.Errorf("%w; pass --help to list the flags", err)
		}

		rest := set.Args()
		consumed := len(args) - len(rest)
		sawTerminator := consumed > 0 && args[consumed-1] == "--"
		if sawTerminator || len(rest) == 0 {
			return flags, append(words, rest...), nil
		}

		words = append(words, rest[0])
		args = rest[1:]
	}
}

// newFlagSet returns a flag set that stores its values in flags, and prints nothing.
func newFlagSet(flags *cliFlags) *flag.FlagSet {
	set := flag.NewFlagSet("", flag.ContinueOnError)
	set.SetOutput(io.Discard)

	set.BoolVar(&flags.json, "json", false, "")
	set.BoolVar(&flags.yes, "yes", false, "")
	set.BoolVar(&flags.exact, "exact", false, "")
	set.BoolVar(&flags.noPayloads, "no-payloads", false, "")
	set.BoolVar(&flags.finalFailures, "final-failures", false, "")
	set.Func("token", "", func(value string) error {
		if value == "" {
			return errors.New(`the token is empty; get one from "idempotency group" or "idempotency parked"`)
		}
		return setOnce(&flags.token)(value)
	})
	set.Func("since", "", func(value string) error {
		flags.since = value
		flags.hasSince = true
		return nil
	})
	set.Func("topic", "", setOnce(&flags.topic))
	set.Func("save", "", func(path string) error {
		// A file with such a name is hardly ever what the user meant. "-" usually stands for standard
		// output, and if a script's variable is unset, the next flag takes its place.
		if strings.HasPrefix(path, "-") {
			return errors.New("--save needs a file name, and can't write to standard output; " +
				"if the name really starts with a dash, put ./ in front of it")
		}
		return setOnce(&flags.savePath)(path)
	})
	return set
}

// setOnce parses a flag that must not be silently ignored, as it would be if a script passed an
// unset variable or the user repeated the flag.
func setOnce(target *string) func(value string) error {
	return func(value string) error {
		if value == "" || *target != "" {
			return errors.New("pass this flag once, with a value that isn't empty")
		}
		*target = value
		return nil
	}
}

// checkToken refuses a --token flag that wouldn't limit the action as the user expects.
func (f cliFlags) checkToken(command string) error {
	// A misused read-only command gets the zero action, which accepts no token.
	acceptsToken := f.yes && change.Actions[command].UsesToken()
	if f.token != "" && !acceptsToken {
		return fmt.Errorf("%w; --token needs --yes, "+
			"and only works with retry-group, discard-group, dismiss-group and discard-key", change.ErrRefused)
	}
	return nil
}

// forgetsSince reports whether the command line is forget SUBSCRIBER --since TIME.
func (f cliFlags) forgetsSince(command string, args []string) bool {
	return command == change.ForgetName && f.hasSince && len(args) == 1
}

// checkFinalFailures refuses a --final-failures flag that the command would ignore.
func (f cliFlags) checkFinalFailures(command string, args []string) error {
	if !f.finalFailures || command == "changes" || f.forgetsSince(command, args) {
		return nil
	}
	return fmt.Errorf("%w: --final-failures only works with changes SUBSCRIBER and forget SUBSCRIBER --since TIME",
		change.ErrRefused)
}
