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

// Usage is a help text with some of the commands of [Run].
//
// Deprecated: Pass --help to [Run], which prints all commands.
const Usage = `  status                          what needs a person, and what each subscriber did lately
  event ID                        which subscribers have processed an event
  forget SUBSCRIBER ID            process an event again
  discard SUBSCRIBER ID           delete the unpublished messages of an event
  executed NAME KEY ANSWER        settle an uncertain call with its answer, as JSON
  not-executed NAME KEY           let an uncertain call be made again

  --json                          print the result of status and event as JSON
  --yes                           do not ask before a change
`

const legend = "  SUBSCRIBER is a subscriber ID, and ID is an event ID. NAME and KEY are the name and the operation key of a call.\n\n"

// help lists all commands. [Usage] cannot grow, because the value of a constant is a part of the API.
const help = legend + `  Look:
  status                          what needs a person, and what each subscriber did lately
  event ID                        which subscribers have processed an event, and what people did with it
  event NAME/KEY                  the request and the answer of a call
  event TEXT                      events and calls whose ID contains the text, and errors that do
  parked ID                       the message of a parked event with this ID or number, and what waits behind it
  group SUBSCRIBER GROUP          the events of a group that status names; with --json, all with their messages
  export SUBSCRIBER               all parked events with their messages, as JSON
  changes SUBSCRIBER              all repairs of a handler, with their event IDs and positions at the broker
  outbox OUTBOX [NUMBER]          the first message of an outbox, or the one with this number
  version                         the version of this program

  Stop and repeat a handler:
  pause SUBSCRIBER                stop the handler in all instances that have the option WithPause, and wait for that
  resume SUBSCRIBER               start it again
  forget SUBSCRIBER --since TIME  let a paused handler process everything since a time again, such as ` + exampleTime + `

  Repair parked events:
  retry SUBSCRIBER ID             retry the parked event or group with this ID or number now
  retry-group SUBSCRIBER GROUP    retry the parked events of a group now
  retry-all SUBSCRIBER            retry all parked events of a subscriber now
  correct SUBSCRIBER ID FILE      retry a parked event with the payload in a file, or in the standard input for - and --yes
  discard-parked SUBSCRIBER ID    delete a parked event or group, so that it is never processed
  discard-group SUBSCRIBER GROUP  delete the parked events of a group
  discard-key SUBSCRIBER ID       delete a parked event and all that wait behind it

  Repair other events:
  skip SUBSCRIBER ID              never process an event, because it kills or hangs the process
  forget SUBSCRIBER ID            process an event again, after those that have come since
  dismiss SUBSCRIBER ID           take a failed event off the list
  dismiss-group SUBSCRIBER GROUP  take the failed events of a group off the list

  Repair calls and outgoing messages:
  executed NAME KEY ANSWER        settle an uncertain call with its answer, as JSON
  not-executed NAME KEY           let an uncertain call be made again
  discard SUBSCRIBER ID           delete the unpublished messages of an event
  discard-outbox OUTBOX NUMBER    delete a message that blocks an outbox

  Flags:
  --json                          print what you look at as JSON
  --yes                           do not ask before a change
  --token TOKEN                   with --yes, change only the events for which group or parked has printed the token
  --exact                         let correct take the file as it is, with any encoding and line breaks
  --no-payloads                   leave out the payloads and metadata of messages, and the requests and answers of calls
  --                              end the flags, if an ID begins with a dash
`

// maxPrintedPayload is in bytes. The command is the way to get a payload that is too long for the page.
const maxPrintedPayload = 16 << 20

var errUsage = errors.New("unknown command or wrong number of arguments; the commands are:\n" + strings.TrimSuffix(help, "\n"))

// Run executes the command line in args and prints the result to out. The commands offer the same lists and actions as [Handler], and
// --help prints them all. Use Run to give your service a subcommand. The program cmd/idempotency calls it for a database URL.
//
//	status
//	event order-placed/O-104
//	retry shipping.create-label order-placed/O-104
//	retry-all shipping.create-label
//	discard-parked shipping.create-label order-placed/O-104
//
// Before a change, Run describes it and waits for the line "yes" on in. It records and logs each change as the page does, with
// the name of the operating system's user.
//
// Run returns an error if it did not do what you asked. If status cannot read a part of the data, it prints the other parts and then
// returns an error.
//
// # Choosing a parked event
//
// Each parked event has a number, because its event ID may be missing or shared with another parked event. The commands retry and
// discard-parked take an event ID, a number or a group, and correct and discard-key take the first two. If several events match, they
// change nothing and list the numbers to choose from. With a sign, as in +17, a number never matches an event ID.
//
// The exception is retry --yes, which takes the event with that number even if another event has it as its event ID. Scripts pass
// numbers, and a retry of the wrong event loses no data.
//
// # Pausing a handler, and processing events again
//
// The command pause waits until the handler has shown no sign of work for 5 seconds. It fails if an instance continues, or if events
// still run after 30 seconds. The pause stays stored in both cases. You can repeat pause and resume.
//
// Both pause and skip accept an unknown subscriber ID, because it may belong to a new handler. They warn, name any
// similar IDs, and print the command that takes the change back. After an hour, status counts a pause as a thing
// that needs you.
//
// The command forget --since deletes the handler's claims from a time on, by the database's clock. It keeps those of discarded and
// skipped events, and those whose returned messages are not yet published. If it has kept any of the latter, it lists them and fails.
// It refuses unless the handler is paused, has stopped and has no parked events. It works in small transactions, so repeat it after an
// interruption. The [guide] has the steps before and after it.
//
// The time needs a zone, as in 2026-03-01T09:30:00.000Z. You can also copy it from this command, the page, psql, git or an English date.
// If the command refuses the name of a zone, such as the ambiguous CST, replace it with its offset.
//
// # Scripts
//
// The flag --yes skips the question before a change. Two changes still need the question, so --yes refuses them. One is to replace the
// answer of a call. The other is to save an answer whose fields differ from those of other answers.
//
// Commands warn about stray whitespace in an ID, such as the CR from a file saved on Windows, but a change always
// uses the ID as you passed it. Commands that print JSON only add the warning to their error, if they fail.
//
// The command group prints a token, which stands for the events that the group has at that moment. If you pass it with --token and --yes
// to a command for groups, events that have failed since are not changed. With --json, group prints all its events with their whole
// messages, and payloads are in base64. To keep a copy of all that you discard, get the token first, then that list, and then discard.
// The command export prints the same list for all parked events of a subscriber, including those that wait behind others.
// Both fail if the role may not read parked events. For an unknown subscriber, they print an empty list and fail.
//
// The command parked prints such a token for discard-key, and export makes the copy for it.
//
// The command correct refuses a file in which an editor seems to have changed the encoding or the line breaks, and names the cause.
// With --exact, it takes the file as it is.
//
// The command status prints the first 20 entries of each list. With --json, it prints up to 1,000 groups of parked events, and about
// 10,000 entries of each other list.
//
// The command event --json matches only a whole event ID, or NAME/KEY of a call. It prints a list, in which Kind is "processed",
// "discarded", "failed", "parked" or "call". A processed event has its fields beside Kind. The others have theirs under Discarded, Failed,
// Parked or Call, so that a script cannot mistake them for processed events. Changes has what people did with an entry. If no entry is
// left, as after forget, the list is empty, and only the command without --json shows the changes.
//
// The commands parked and outbox print the first 16 KiB of a payload. With --json, parked prints 16 MiB, and outbox prints all.
//
// [guide]: https://github.com/watermill-idempotency/idempotency/blob/main/docs/guides/recover.md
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
