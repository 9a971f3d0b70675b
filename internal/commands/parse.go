// Package commands has the CLI's command table, from which it parses command lines and writes the
// help. It needs no database, so a mistake is refused before the CLI connects.
package commands

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/watermill-idempotency/idempotency/internal/cmdline"
	"github.com/watermill-idempotency/idempotency/internal/spelling"
)

// Line is a valid command line. Print its Text if it has one. Otherwise, call Run or RunSetup,
// whichever is set.
type Line struct {
	command
	Flags

	// Args are the words after the command's name.
	Args []string

	// Text is the whole output of a request for help or the version.
	Text string
}

// ParseEmbedded parses the arguments of operator.Run, which doesn't offer the [Setup] commands.
func ParseEmbedded(args []string) (*Line, error) {
	return embedded.parse(args)
}

// ParseStandalone parses the arguments of cmd/idempotency.
func ParseStandalone(args []string) (*Line, error) {
	switch {
	case len(args) == 0:
		args = []string{"help"}
	case args[0] == "--version" || args[0] == "-version":
		args = append([]string{"version"}, args[1:]...)
	}
	return table.parse(args)
}

// Arg returns an argument, or "" if there aren't that many.
func (l *Line) Arg(i int) string {
	if i >= len(l.Args) {
		return ""
	}
	return l.Args[i]
}

func (p program) parse(args []string) (*Line, error) {
	if len(args) > 0 && args[0] == "replay" {
		return nil, errors.New("replay runs in your service's own binary; see docs/guides/replay.md")
	}

	flags, words, flagErr := parseFlags(cmdline.Decode(args))
	if len(words) > 0 && words[0] == "help" {
		if len(words) > 1 && words[1] != "help" && p.find(words[1]) == nil {
			return nil, p.unknownCommand(words[1])
		}
		return &Line{Text: p.help(words[1:])}, nil
	}
	if flags.wantsHelp {
		return &Line{Text: p.help(words)}, nil
	}
	if flagErr != nil {
		return nil, flagErr
	}
	if len(words) == 0 {
		return nil, errors.New("no command was given; the commands are:\n" + p.listCommands())
	}

	cmd, err := p.match(words[0], words[1:], flags.given)
	if err != nil {
		return nil, err
	}
	if err := flags.resolve(); err != nil {
		return nil, err
	}

	line := &Line{command: cmd, Flags: flags, Args: words[1:]}
	if cmd.text != nil {
		line.Text = cmd.text(flags)
	}
	return line, nil
}

// match returns the form of the named command that takes these arguments and flags.
func (p program) match(name string, args, flags []string) (command, error) {
	forms := p.find(name)
	if forms == nil {
		return command{}, p.unknownCommand(name)
	}

	problem := name + " needs another flag along with the ones that you passed"
	if misplaced := without(flags, append(flagsOf(forms), forms[0].commonFlags()...)); len(misplaced) > 0 {
		problem = name + " doesn't take " + strings.Join(misplaced, " or ")
	}

	for _, form := range forms {
		if !form.takesFlags(flags) {
			continue
		}
		if form.takesArgs(args) {
			return form, nil
		}

		problem = "wrong number of arguments for " + strings.Join(append([]string{name}, form.requiredFlags()...), " ")
		if slices.Contains(flags, "--since") {
			problem += " (" + quoteTimeHint + ")"
		}
	}
	return command{}, fmt.Errorf("%s; pass --help for details and an example\n%s", problem, usageLines(forms))
}

func (p program) unknownCommand(typed string) error {
	names := []string{"help"}
	for _, c := range p.commands() {
		names = append(names, c.Name())
	}
	return fmt.Errorf("unknown command %q; pass --help to list the commands%s", typed, suggest(typed, names))
}

// suggest returns a line with the names that the user may have meant, or "".
func suggest(typed string, names []string) string {
	// A typo in "retry-all" isn't a reason to suggest "retry" too.
	for _, resembles := range []func(a, b string) bool{spelling.IsTypo, spelling.IsSimilar} {
		similar := slices.DeleteFunc(slices.Clone(names), func(name string) bool { return !resembles(typed, name) })
		if len(similar) > 0 {
			slices.Sort(similar)
			return "\nDid you mean \"" + strings.Join(slices.Compact(similar), `" or "`) + `"?`
		}
	}
	return ""
}

// find returns every form of a command, or nil if the program has no such command.
func (p program) find(name string) (forms []command) {
	for _, c := range p.commands() {
		if c.Name() == name {
			forms = append(forms, c)
		}
	}
	return forms
}

func (p program) commands() (all []command) {
	for _, s := range p {
		all = append(all, s.commands...)
	}
	return all
}

// Name returns the command's name.
func (c command) Name() string {
	return strings.Fields(c.usage)[0]
}

// idLabels says what to call each kind of argument that is an ID.
var idLabels = map[string]string{
	"SUBSCRIBER": "subscriber ID", "ID": "event ID", "GROUP": "group",
	"NAME": "call name", "KEY": "operation key", "OUTBOX": "outbox name", "OUTBOX_aside": "outbox name",
	"NUMBER": "message number",
}

// IDLabels names the leading arguments that are IDs, as opposed to a file name or a response.
func (c command) IDLabels() (labels []string) {
	for _, arg := range c.args() {
		if label, isID := idLabels[strings.Trim(arg, "[]")]; isID {
			labels = append(labels, label)
		}
	}
	return labels
}

func (c command) takesFlags(flags []string) bool {
	missing := without(c.requiredFlags(), flags)
	extra := without(flags, append(c.ownFlags(), c.commonFlags()...))
	return len(missing) == 0 && len(extra) == 0
}

func (c command) takesArgs(args []string) bool {
	most := len(c.args())
	return most-strings.Count(c.usage, "[") <= len(args) && len(args) <= most
}

func (c command) args() []string {
	beforeFlags, _, _ := strings.Cut(c.usage, " --")
	return strings.Fields(beforeFlags)[1:]
}

func (c command) requiredFlags() []string {
	return slices.DeleteFunc(strings.Fields(c.usage), func(word string) bool { return !strings.HasPrefix(word, "--") })
}

func (c command) ownFlags() []string {
	return append(c.requiredFlags(), strings.Fields(c.flags)...)
}

// commonFlags returns the flags that a wrapper can add to every command of operator.Run. A command
// with no prompt or no payloads still does what they ask.
func (c command) commonFlags() []string {
	if c.RunSetup != nil {
		return nil
	}
	return []string{"--yes", "--no-payloads"}
}

// flagsOf returns the flags that the help lists for any of the commands.
func flagsOf(commands []command) (flags []string) {
	for _, c := range commands {
		flags = append(flags, without(c.ownFlags(), flags)...)
	}
	return flags
}

func without(list, unwanted []string) []string {
	return slices.DeleteFunc(slices.Clone(list), func(item string) bool { return slices.Contains(unwanted, item) })
}
