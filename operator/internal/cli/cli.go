// Package cli is the command line behind operator.Run. It parses arguments, prints what package
// report reads, and asks for confirmation before package change writes.
package cli

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"strings"

	"github.com/watermill-idempotency/idempotency/operator/internal/backend"
	"github.com/watermill-idempotency/idempotency/operator/internal/change"
)

// Run executes the command in args, as operator.Run describes.
func Run(
	ctx context.Context, store backend.Reader, writer change.Writer, args []string, in io.Reader, out io.Writer,
) error {
	flags, words, err := parseArgs(args)
	if errors.Is(err, flag.ErrHelp) {
		return printHelp(out, words)
	}
	if err != nil {
		return err
	}
	if len(words) == 0 {
		return errNoCommand
	}
	if words[0] == helpName {
		return runHelp(out, words[1:])
	}

	store.HidesPayloads = flags.noPayloads
	writer.Privacy = store.Privacy

	c := &cli{printer: printer{out: out}, store: store, writer: writer, in: in, flags: flags}
	return c.run(ctx, words[0], words[1:])
}

// cli is one invocation of the CLI.
type cli struct {
	printer

	store  backend.Reader
	writer change.Writer
	in     io.Reader
	flags  cliFlags
}

// run runs a command, and warns about any stray whitespace in its IDs.
func (c *cli) run(ctx context.Context, command string, args []string) error {
	warning := strings.Join(change.WhitespaceWarnings(idLabels(command), args), "\n")
	if warning == "" {
		return c.dispatch(ctx, command, args)
	}

	if !c.printsJSON(command) {
		fmt.Fprintln(c.out, warning)
		return c.dispatch(ctx, command, args)
	}

	// A warning in JSON output would break the program that parses it, so it can only go in the
	// error.
	if err := c.dispatch(ctx, command, args); err != nil {
		return fmt.Errorf("%w\n%s", err, warning)
	}
	return nil
}

func (c *cli) printsJSON(command string) bool {
	if _, isAction := change.Actions[command]; isAction {
		return false
	}
	return c.flags.json || readCommands[command].alwaysPrintsJSON
}

// dispatch runs the read-only commands, and passes everything else to [cli.dispatchChange].
func (c *cli) dispatch(ctx context.Context, command string, args []string) error {
	// A mistyped command would otherwise be reported as a misplaced flag.
	if !isCommand(command) {
		return usageError(command)
	}

	discardsTopic := command == change.DiscardOutboxName && len(args) == 1 && c.flags.topic != ""
	if !discardsTopic && (c.flags.topic != "" || c.flags.savePath != "") {
		return errMisplacedTopic
	}

	if err := c.flags.checkFinalFailures(command, args); err != nil {
		return err
	}

	if read, ok := readCommands[command]; ok && read.accepts(args) {
		return read.run(c, ctx, argAt(args, 0), argAt(args, 1))
	}
	return c.dispatchChange(ctx, command, args)
}

// dispatchChange runs the commands that change something. A misused flag is reported in preference
// to the general usage error.
func (c *cli) dispatchChange(ctx context.Context, command string, args []string) error {
	act, isAction := change.Actions[command]
	req := change.Request{ActionName: command, Owner: argAt(args, 0), ID: argAt(args, 1)}

	if err := c.flags.checkToken(command); err != nil {
		return err
	}

	// An empty --since still selects runForgetSince, which refuses it as an invalid time.
	if c.flags.forgetsSince(command, args) {
		if c.flags.finalFailures {
			return c.runForgetFinalFailures(ctx, req.Owner)
		}
		return c.runForgetSince(ctx, req.Owner)
	}
	if c.flags.hasSince {
		return errMisplacedSince
	}

	if c.flags.topic != "" {
		return c.runDiscardTopic(ctx, req.Owner)
	}
	if !isAction || len(args) != argCount(command, act) {
		return usageError(command)
	}

	switch command {
	case change.PauseName:
		return c.runPause(ctx, req)
	case change.CorrectName:
		path := argAt(args, 2)
		return c.runCorrect(ctx, req, path)
	default:
		req.Answer = argAt(args, 2)
		return c.runChange(ctx, req)
	}
}

// argCount returns how many arguments an action takes: an owner, usually an ID, and sometimes an
// answer or a file.
func argCount(command string, act change.Action) int {
	count := len(act.IDLabels())
	if act.NeedsAnswer || command == change.CorrectName {
		count++
	}
	return count
}

// argAt returns args[i], or "" if there aren't that many arguments.
func argAt(args []string, i int) string {
	if i >= len(args) {
		return ""
	}
	return args[i]
}

// idLabels names the leading arguments of a command that are IDs, as opposed to a file name or an
// answer.
func idLabels(command string) []string {
	if act, isAction := change.Actions[command]; isAction {
		return act.IDLabels()
	}
	return readCommands[command].idLabels
}

// readCommand defines a CLI command that changes nothing. The other commands are the
// [change.Actions].
type readCommand struct {
	// idLabels names the command's arguments, all of which are IDs.
	idLabels []string

	// optionalArgs is how many of the last arguments may be left out.
	optionalArgs int

	// alwaysPrintsJSON is true if the output is JSON even without --json.
	alwaysPrintsJSON bool

	// run executes the command. subject is what to inspect, and item selects a group or message
	// within it. An argument that wasn't given is empty.
	run func(c *cli, ctx context.Context, subject, item string) error
}

func (r readCommand) accepts(args []string) bool {
	maxArgs := len(r.idLabels)
	minArgs := maxArgs - r.optionalArgs
	return minArgs <= len(args) && len(args) <= maxArgs
}

// readCommands maps each read-only command's name to its definition.
var readCommands = map[string]readCommand{
	"status": {
		run: (*cli).runStatus,
	},
	"version": {
		run: (*cli).runVersion,
	},
	"event": {
		idLabels: []string{"ID"},
		run:      (*cli).runEvent,
	},
	"parked": {
		idLabels: []string{"ID"},
		run:      (*cli).runParked,
	},
	"changes": {
		idLabels: []string{"subscriber ID"},
		run:      (*cli).runChanges,
	},
	"export": {
		idLabels:         []string{"subscriber ID"},
		alwaysPrintsJSON: true,
		run:              (*cli).runExport,
	},
	"group": {
		idLabels: []string{"subscriber ID", "group"},
		run:      (*cli).runGroup,
	},
	"outbox": {
		idLabels:     []string{"outbox name", "message number"},
		optionalArgs: 1,
		run:          (*cli).runOutbox,
	},
}
