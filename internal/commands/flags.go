package commands

import (
	"cmp"
	"errors"
	"flag"
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/metadata"
)

// Flags holds the values of the flags, which [newFlagSet] describes.
type Flags struct {
	JSON       bool
	Yes        bool
	Exact      bool
	NoPayloads bool
	Delays     bool
	Token      string
	Topic      string
	NewTopic   string
	SavePath   string

	// ServiceStopped is set by --service-stopped.
	ServiceStopped bool

	// Since is zero without --since. SinceText is the time as the user wrote it.
	Since     time.Time
	SinceText string

	// Before is zero without --before.
	Before time.Time

	// OlderThan is zero without --older-than.
	OlderThan time.Duration

	// Metadata combines --set-metadata and --remove-metadata.
	Metadata metadata.Edit

	// Outboxes has an empty name for the default outbox.
	Outboxes []string

	wantsHelp     bool
	olderThanText string
	entriesToSet  []string
	namesToRemove []string

	// given names the flags on the command line, including those with an empty value.
	given []string
}

// newFlagSet defines every command's flags. A flag's help has the name of its value, if any, before
// a tab.
func newFlagSet(f *Flags) *flag.FlagSet {
	set := flag.NewFlagSet("", flag.ContinueOnError)
	set.SetOutput(io.Discard)

	set.BoolVar(&f.wantsHelp, "h", false, "")
	set.BoolVar(&f.wantsHelp, "help", false, "")
	set.BoolVar(&f.JSON, "json", false, "\tprint the result as JSON")
	set.BoolVar(&f.Yes, "yes", false, "\tdon't ask for confirmation")
	set.BoolVar(&f.Exact, "exact", false, "\tsave FILE byte for byte, and don't check it or the new topic for slips")
	set.BoolVar(&f.NoPayloads, "no-payloads", false,
		"\thide payloads, metadata, ordering keys, call requests and responses, and errors' details")
	set.BoolVar(&f.Delays, "delays", false, "\twith --outbox, include the table for each outbox's delayed messages")
	set.BoolVar(&f.ServiceStopped, "service-stopped", false,
		"\tno instance is running, so the database needn't enforce the pause")
	set.StringVar(&f.SinceText, "since", "", " TIME\tstart at this past time, which needs a time zone, as in "+exampleTime)
	set.Func("before", " TIME\tshow the steps of an ordering key before this time, as in "+exampleTime,
		func(text string) (err error) {
			if f.Before, err = time.Parse(time.RFC3339Nano, text); err != nil {
				return errors.New("use a time such as " + exampleTime)
			}
			return nil
		})
	set.Func("older-than", " AGE\ta number of days, such as 400d, and at least 7d", setOnce(&f.olderThanText))
	set.Func("topic", " TOPIC\tthe exact name of the topic", setOnce(&f.Topic))
	set.Func("to", " TOPIC\tsend to this topic instead", setOnce(&f.NewTopic))
	set.Func("set-metadata", " NAME=VALUE\tset a metadata entry; repeat the flag for each entry", appendTo(&f.entriesToSet))
	set.Func("remove-metadata", " NAME\tremove a metadata entry; repeat the flag for each entry", appendTo(&f.namesToRemove))
	set.Bool("final-failures", false, "\tonly the events whose OnFinalFailure callback has run")

	set.Func("token", " TOKEN\twith --yes, change only the events covered by a token from \"group\" or \"parked\"",
		func(token string) error {
			if token == "" {
				return errors.New(`the token is empty; get one from "idempotency group" or "idempotency parked"`)
			}
			return setOnce(&f.Token)(token)
		})
	set.Func("save", " FILE\twith --topic, first save the messages to a new file as JSON", setOnce(&f.SavePath))
	set.BoolFunc("outbox", "[=NAME]\tinclude the default outbox or a named one; repeat the flag for each outbox",
		func(name string) error {
			switch name {
			case "false":
				return errors.New("leave the flag out if you don't want an outbox")
			case "true":
				name = ""
			}
			f.Outboxes = append(f.Outboxes, name)
			return nil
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

// appendTo parses a flag that can be repeated.
func appendTo(target *[]string) func(value string) error {
	return func(value string) error {
		*target = append(*target, value)
		return nil
	}
}

// parseFlags separates the flags from the command and its arguments. Flags may appear anywhere
// before "--". It reads on after an error, since a later flag may ask for help.
func parseFlags(args []string) (flags Flags, words []string, firstErr error) {
	set := newFlagSet(&flags)

	// Package flag gets one flag at a time, since it would stop at the first other word, and take
	// any word for a value.
	for len(args) > 0 {
		word := args[0]
		args = args[1:]

		var err error
		switch {
		case word == "--":
			words, args = append(words, args...), nil
		case word == "-" || !strings.HasPrefix(word, "-"):
			words = append(words, word)
		case len(args) == 0 || !needsValue(set, word):
			err = flagError(set, set.Parse([]string{word}))
		case strings.HasPrefix(args[0], "-"):
			// If a script's variable is unset, the next flag takes its place.
			err = fmt.Errorf("%s needs a value, but is followed by %q; check for an unset variable, "+
				"or write %[1]s=VALUE if the value really starts with a dash", word, args[0])
		default:
			err = flagError(set, set.Parse([]string{word, args[0]}))
			args = args[1:]
		}
		firstErr = cmp.Or(firstErr, err)
	}

	set.Visit(func(f *flag.Flag) {
		// A script may switch a flag off with "=false", which is the same as leaving it out.
		if value, ok := f.Value.(flag.Getter); !ok || value.Get() != false {
			flags.given = append(flags.given, "--"+f.Name)
		}
	})
	return flags, words, firstErr
}

// needsValue reports whether word is a flag whose value is the next word.
func needsValue(set *flag.FlagSet, word string) bool {
	f := set.Lookup(strings.TrimLeft(word, "-"))
	if f == nil {
		return false
	}

	_, isSwitch := f.Value.(interface{ IsBoolFlag() bool })
	return !isSwitch
}

// flagError adds the likely fix to an error from package flag, which may be nil.
func flagError(set *flag.FlagSet, err error) error {
	if err == nil {
		return nil
	}

	typed, isUnknown := strings.CutPrefix(err.Error(), "flag provided but not defined: -")
	if !isUnknown {
		return fmt.Errorf("%w; pass --help to list the flags", err)
	}

	known := flagsOf(table.commands())
	if suggestion := suggest(typed, append(known, "--help")); suggestion != "" {
		return fmt.Errorf("%w; pass --help to list the flags%s", err, suggestion)
	}

	// In an unquoted time, an offset such as -0700 looks like a flag.
	if set.Lookup("since").Value.String() != "" {
		return fmt.Errorf("%w; %s", err, quoteTimeHint)
	}
	return fmt.Errorf("%w; pass --help to list the flags, or put -- before an ID that starts with a dash", err)
}

// resolve parses the flags' values, and refuses flags that don't work together.
func (f *Flags) resolve() (err error) {
	switch {
	case f.Token != "" && !f.Yes:
		return errors.New("--token needs --yes; add --yes, or leave out --token to confirm the events at the prompt")
	case f.SavePath == "-":
		return errors.New("--save needs a file name, and can't write to standard output")
	case f.SavePath != "" && f.NoPayloads:
		return errors.New("--save writes whole messages, so it can't be combined with --no-payloads")
	case f.Delays && len(f.Outboxes) == 0:
		return errors.New("--delays needs an outbox; add --outbox, or --outbox=NAME if it has a name")
	case slices.Contains(f.given, "--since"):
		f.Since, err = ParseSince(f.SinceText)
	case f.olderThanText != "":
		f.OlderThan, err = parseAge(f.olderThanText)
	default:
		f.Metadata, err = metadata.ParseEdit(f.entriesToSet, f.namesToRemove)
	}
	return err
}

// parseAge parses the value of --older-than. Days are the only unit, so that "6m" can't be taken
// for months.
func parseAge(text string) (time.Duration, error) {
	// By default, Kafka can redeliver an event for this long.
	const minDays = 7

	// With 16 bits, the duration can't overflow.
	number, hasUnit := strings.CutSuffix(text, "d")
	days, err := strconv.ParseUint(number, 10, 16)
	if err != nil || !hasUnit {
		return 0, fmt.Errorf("--older-than needs a number of days, such as 400d, but got %q", text)
	}
	if days < minDays {
		return 0, fmt.Errorf("--older-than must be at least %dd, since a late event would repeat its call; "+
			"choose an age that's longer than an operation key can take to come back", minDays)
	}
	return time.Duration(days) * 24 * time.Hour, nil
}
