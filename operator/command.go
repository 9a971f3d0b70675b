package operator

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"math"
	"os"
	"os/user"
	"slices"
	"strconv"
	"strings"

	"github.com/watermill-idempotency/idempotency/operator/internal/display"
	"github.com/watermill-idempotency/idempotency/parking"
)

// Usage is help text that lists some of the commands [Run] accepts.
//
// Deprecated: Pass --help to [Run] to print the full list.
const Usage = `  status                          what needs a person, and what each subscriber did lately
  event ID                        which subscribers have processed an event
  forget SUBSCRIBER ID            process an event again
  discard SUBSCRIBER ID           delete the unpublished messages of an event
  executed NAME KEY ANSWER        settle an uncertain call with its answer, as JSON
  not-executed NAME KEY           let an uncertain call be made again

  --json                          print the result of status and event as JSON
  --yes                           do not ask before a change
`

const legend = "  SUBSCRIBER is a handler's subscriber ID, and ID is an event ID. NAME and KEY are a call's name and operation key.\n\n"

// help lists all commands. [Usage] cannot grow, because the value of a constant is a part of the API.
const help = legend + `  Inspect:
  status                          show what needs attention and each handler's recent activity
  event ID                        show which handlers processed an event, and any manual changes to it
  event NAME/KEY                  show a call's request and response
  event TEXT                      search event IDs, operation keys and errors for TEXT
  parked ID                       show a parked event (by ID or number) and the events waiting behind it
  group SUBSCRIBER GROUP          show a group listed by status; --json prints all its events and their messages
  export SUBSCRIBER               print all of a handler's parked events and their messages as JSON
  changes SUBSCRIBER              list a handler's manual changes, with event IDs and broker positions
  outbox OUTBOX [NUMBER]          show the first message in an outbox, or the message with this number
  version                         print this program's version

  Pause and replay:
  pause SUBSCRIBER                pause a handler on every instance that uses WithPause, and wait for it to stop
  resume SUBSCRIBER               resume a paused handler
  forget SUBSCRIBER --since TIME  delete a paused handler's claims from TIME onward, so you can replay those events;
                                  TIME needs a time zone, as in ` + exampleTime + `

  Repair parked events:
  retry SUBSCRIBER ID             retry a parked event (by ID or number) or a group now
  retry-group SUBSCRIBER GROUP    retry a group of parked events now
  retry-all SUBSCRIBER            retry all of a handler's parked events now
  correct SUBSCRIBER ID FILE      retry a parked event with the payload in FILE; to read stdin, pass - and --yes
  discard-parked SUBSCRIBER ID    delete a parked event or a group without processing it
  discard-group SUBSCRIBER GROUP  delete a group of parked events
  discard-key SUBSCRIBER ID       delete a parked event and every event waiting behind it

  Repair other events:
  skip SUBSCRIBER ID              never process an event, such as one that crashes or hangs your service
  forget SUBSCRIBER ID            delete an event's claim, so its next delivery is processed again (out of order)
  dismiss SUBSCRIBER ID           remove an event from the list of failed events
  dismiss-group SUBSCRIBER GROUP  remove a group from the list of failed events

  Repair calls and outgoing messages:
  executed NAME KEY ANSWER        mark an uncertain call as executed; ANSWER is its response as JSON
  not-executed NAME KEY           mark an uncertain call as not executed, so it can be made again
  discard SUBSCRIBER ID           delete the unpublished messages that a handler returned for an event
  discard-outbox OUTBOX NUMBER    delete a message that's blocking an outbox

  Flags:
  --json                          print JSON (for the commands under Inspect)
  --yes                           don't ask for confirmation
  --token TOKEN                   with --yes, change only the events covered by a token from "group" or "parked"
  --exact                         make "correct" use FILE as is, without checking its encoding or line endings
  --no-payloads                   hide message payloads, metadata, and call requests and responses
  --                              stop parsing flags, so you can pass an ID that starts with a dash
`

// maxPrintedPayload is in bytes. The command is the way to get a payload that is too long for the page.
const maxPrintedPayload = 16 << 20

var errUsage = errors.New("unknown command or wrong number of arguments; the commands are:\n" + strings.TrimSuffix(help, "\n"))

// Run executes the CLI command in args and writes the result to out. Use it to embed the idempotency CLI in your
// service as a subcommand. It offers the same views and actions as [Handler]. Pass --help to list all the commands,
// which include:
//
//	status
//	event order-placed/O-104
//	retry shipping.create-label order-placed/O-104
//	retry-all shipping.create-label
//	discard-parked shipping.create-label order-placed/O-104
//
// Before making a change, Run describes it and waits to read the line "yes" from in, unless args includes --yes. Each
// change is recorded and logged under the current operating system user's name.
//
// Run returns an error if the command fails or the change isn't confirmed. If the status command can read only some of
// the data, it prints what it has before returning an error.
//
// See the [CLI reference] for selecting events, scripting and JSON output.
//
// [CLI reference]: https://github.com/watermill-idempotency/idempotency/blob/main/docs/reference/operator.md#cli
func Run(ctx context.Context, store Store, args []string, in io.Reader, out io.Writer) error {
	c := command{store: store, in: in, out: out}
	words, err := c.parse(args)
	if errors.Is(err, flag.ErrHelp) {
		_, err = io.WriteString(out, help)
		return err
	}
	if err != nil {
		return err
	}
	if len(words) == 0 {
		return errUsage
	}

	warning := strings.Join(whitespaceWarnings(words[0], words[1:]), "\n")
	if warning == "" {
		return c.dispatch(ctx, words)
	}

	if !c.printsJSON(words[0]) {
		fmt.Fprintln(out, warning)
		return c.dispatch(ctx, words)
	}

	// A warning in the output would break the program that parses it.
	if err := c.dispatch(ctx, words); err != nil {
		return fmt.Errorf("%w\n%s", err, warning)
	}
	return nil
}

func (c *command) printsJSON(name string) bool {
	_, isAction := actions[name]
	return name == "export" || c.asJSON && !isAction
}

// dispatch runs the command that the first word names.
func (c *command) dispatch(ctx context.Context, words []string) error {
	name := words[0]
	a, isAction := actions[name]
	switch {
	case name == "status" && len(words) == 1:
		return c.status(ctx)
	case name == "event" && len(words) == 2:
		return c.event(ctx, words[1])
	case name == "parked" && len(words) == 2:
		return c.parked(ctx, words[1])
	case name == "version" && len(words) == 1:
		return c.version()
	case name == "outbox" && (len(words) == 2 || len(words) == 3):
		return c.outbox(ctx, words[1], cmp.Or(words[2:]...))
	case name == "changes" && len(words) == 2:
		return c.changes(ctx, words[1])
	case name == "export" && len(words) == 2:
		return c.export(ctx, words[1], "")
	case name == "group" && len(words) == 3 && c.asJSON && words[2] != "":
		return c.export(ctx, words[1], words[2])
	case name == "group" && len(words) == 3:
		return c.show(c.finder().group(ctx, words[1], words[2]))
	case c.token != "" && (!c.isSure || !a.hasToken()):
		return fmt.Errorf("%w; use --token only for a group or an ordering key, and with --yes", errRefused)
	case c.isTokenEmpty && a.kind == kindKey:
		return fmt.Errorf("%w; the token is empty, so get one from the command parked", errRefused)
	case c.hasSince && name == "forget" && len(words) == 2:
		return c.forgetSince(ctx, words[1])
	case c.since != "":
		return fmt.Errorf("%w: --since is for all events of a handler, so it works only with forget and without an event ID. "+
			"For one event, leave it out. Otherwise, %s", errRefused, quoteTime)
	case name == "pause" && len(words) == 2:
		return c.pause(ctx, words[1])
	case name == "correct" && len(words) == 4:
		return c.correct(ctx, words[1], words[2], words[3])
	case name == "correct":
		// The file is missing.
	case !a.needsID() && len(words) == 2:
		return c.change(ctx, name, words[1], "", "")
	case isAction && a.needsID() && !a.NeedsAnswer && len(words) == 3:
		return c.change(ctx, name, words[1], words[2], "")
	case isAction && a.NeedsAnswer && len(words) == 4:
		return c.change(ctx, name, words[1], words[2], words[3])
	}
	return errUsage
}

type command struct {
	store                                  Store
	in                                     io.Reader
	out                                    io.Writer
	asJSON, isSure, isExact, hidesPayloads bool
	token, since                           string
	// isTokenEmpty reports whether the flag has no value, as from an unset variable of a script.
	isTokenEmpty bool
	// hasSince is true even if the flag has no value.
	hasSince bool
	// payload is the file of a correction.
	payload []byte
}

// parse returns the arguments without the flags, which may be anywhere before "--".
func (c *command) parse(args []string) (words []string, err error) {
	flags := flag.NewFlagSet("", flag.ContinueOnError)
	flags.SetOutput(io.Discard)
	flags.BoolVar(&c.asJSON, "json", false, "")
	flags.BoolVar(&c.isSure, "yes", false, "")
	flags.BoolVar(&c.isExact, "exact", false, "")
	flags.BoolVar(&c.hidesPayloads, "no-payloads", false, "")
	flags.Func("token", "", func(token string) error {
		c.token, c.isTokenEmpty = token, token == ""
		return nil
	})
	flags.Func("since", "", func(since string) error {
		c.since, c.hasSince = since, true
		return nil
	})
	for len(args) > 0 {
		if err := flags.Parse(args); err != nil {
			// Without quotes, an offset such as -0700 looks like a flag.
			if c.hasSince {
				err = fmt.Errorf("%w; %s", err, quoteTime)
			}
			return nil, fmt.Errorf("%w; the commands are:\n%s", err, help)
		}
		if parsed := len(args) - flags.NArg(); parsed > 0 && args[parsed-1] == "--" {
			return append(words, flags.Args()...), nil
		}
		if args = flags.Args(); len(args) > 0 {
			words, args = append(words, args[0]), args[1:]
		}
	}
	return words, nil
}

func (c *command) status(ctx context.Context) error {
	s := readStatus(ctx, c.store, 1)
	s.Database, _ = databaseName(ctx, c.store)
	if c.hidesPayloads {
		s.hideContents()
	}
	if c.asJSON {
		return errors.Join(c.print(s), s.err())
	}
	fmt.Fprintln(c.out, s.Headline())
	c.describeFlow(s)
	if err := c.list(s, "To get more, use --json."); err != nil {
		return err
	}
	table := newTable(c.out, "SUBSCRIBER", "CLAIMS", "LAST EVENT")
	for _, sub := range s.Subscribers {
		table.row(display.Line(sub.SubscriberID), claimCount(sub.Claims), display.Ago(sub.LastProcessed))
	}
	err := table.Flush()
	fmt.Fprintln(c.out, "\n"+s.Elsewhere())
	return errors.Join(err, s.err())
}

func (c *command) finder() finder {
	find := finder{store: c.store, page: 1, payloadBytes: display.MaxPayload}
	if c.asJSON {
		find.payloadBytes = maxPrintedPayload
	}
	if c.hidesPayloads {
		find.payloadBytes = 0
	}
	return find
}

func (c *command) event(ctx context.Context, id string) error {
	if !c.asJSON {
		return c.show(c.finder().search(ctx, id))
	}
	// A script gets only the event or the call that it names.
	f := &found{finder: c.finder(), Text: id, Open: &status{}}
	if f.readExact(ctx); len(f.Calls) > 0 {
		id = f.Calls[0].Key
	}
	f.readChanges(ctx, id)
	return c.show(f)
}

func (c *command) parked(ctx context.Context, id string) error {
	f := c.finder().parked(ctx, id)
	for _, id := range slices.Compact([]string{id, display.Unescape(id)}) {
		if len(f.Parked) == 0 && id != "" {
			f.readParked(ctx, parking.Query{EventID: id})
		}
	}
	if err := c.show(f); err != nil || c.asJSON {
		return err
	}
	return c.printKeyTokens(ctx, f.Parked)
}

func (c *command) outbox(ctx context.Context, name, number string) error {
	find := c.finder()
	// A message often blocks its outbox because it is large, and JSON is the copy before its discard.
	if c.asJSON && !c.hidesPayloads {
		find.payloadBytes = math.MaxInt
	}
	return c.show(find.outbox(ctx, name, number))
}

func (c *command) change(ctx context.Context, name, of, id, answer string) error {
	change, err := findChange(ctx, c.store, name, of, id, answer, c.isSure)
	if err == nil && change.Correction != nil {
		change.Correction.after, change.Correction.isExact = c.payload, c.isExact
		err = change.Correction.check()
	}
	if err != nil {
		return err
	}
	seen := c.token
	if seen == "" && change.hasToken() {
		seen = change.Seen()
	}
	if change.Caution != "" {
		fmt.Fprintln(c.out, strings.TrimSpace(change.Caution))
	}
	if !c.isSure && change.IsJSON() {
		fmt.Fprintf(c.out, "%s\n  %s  %s\n", change.Question, display.Line(of), display.Line(id))
		c.describeChange(c.shown(change))
		if problem := change.Problem(); problem != "" {
			fmt.Fprintf(c.out, "Caution: your answer %s.\n", problem)
		}
		// The error gives no advice, because only the person knows whether yes is the right answer.
		if !c.confirm(ctx) {
			return fmt.Errorf("%w, because you did not answer yes", errRefused)
		}
		seen = change.Seen()
		// The event or the call may have changed while the person was deciding. For a correction, the table checks that.
		if change.Correction == nil {
			if change, err = newChange(ctx, c.store, change.Name, change.Of, change.ID, answer); err != nil {
				return err
			}
		}
	}
	err = c.run(ctx, change, seen)
	// An error may come after a part of a group was changed.
	if err == nil || change.events > 0 {
		log(ctx, c.store, userName(), change.Name, change.Of, change.ID, c.shown(change), nil)
		fmt.Fprintln(c.out, change.commandNotice())
		if isRetryPaused(ctx, c.store, change.result()) {
			fmt.Fprintln(c.out, retryWaits)
		}
	}
	return err
}

func (c *command) run(ctx context.Context, change *change, seen string) error {
	if change.Skip != nil {
		change.Skip.maxWait = skipWaitOfCommand
		defer c.askForRestart()()
	}
	err := change.run(ctx, c.store, userName(), seen, seen != "")
	if c.hidesPayloads && errors.Is(err, errAnswered) {
		return fmt.Errorf("%w an answer; to replace it, confirm the question", errAnswered)
	}
	return err
}

// confirm reports whether the user types yes. It returns false if the input is empty or ctx is cancelled, for example by Ctrl+C.
func (c *command) confirm(ctx context.Context) bool {
	fmt.Fprintf(c.out, "Type yes to continue: ")
	line := make(chan string, 1)
	go func() {
		text, _ := bufio.NewReader(c.in).ReadString('\n')
		line <- strings.TrimSpace(text)
	}()
	select {
	case text := <-line:
		return text == "yes"
	case <-ctx.Done():
		fmt.Fprintln(c.out)
		return false
	}
}

// userName returns who runs the command. In a container, the user may only have a number.
func userName() string {
	if u, err := user.Current(); err == nil {
		return u.Username
	}
	return strconv.Itoa(os.Getuid())
}
