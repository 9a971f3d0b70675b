package operator

import (
	"bufio"
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"os/user"
	"slices"
	"strconv"
	"strings"

	"github.com/watermill-idempotency/idempotency/parking"
)

// Usage is a help text with some of the commands of [Run]. To print all commands, pass --help to Run.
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
const help = legend + Usage + `
  event NAME/KEY                  the request and the answer of a call
  dismiss SUBSCRIBER ID           take a failed event off the list
  event TEXT                      failed and parked events whose ID, subscriber or error contains the text
  parked ID                       the message of a parked event with this ID or number, and what waits behind it
  retry SUBSCRIBER ID             retry the parked event or group with this ID or number now
  retry-all SUBSCRIBER            retry all parked events of a subscriber now
  discard-parked SUBSCRIBER ID    delete a parked event or group, so that it is never processed
  group SUBSCRIBER GROUP          the events of a group that status names
  retry-group SUBSCRIBER GROUP    retry the parked events of a group now
  discard-group SUBSCRIBER GROUP  delete the parked events of a group
  dismiss-group SUBSCRIBER GROUP  take the failed events of a group off the list

  --token TOKEN                   with --yes, change only the events that the group had when it printed the token
  --no-payloads                   leave out the payloads and metadata of parked events
  --                              end the flags, if an ID begins with a dash
`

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
// Before a change, Run describes it and waits for the line "yes" on in. It logs each change with the name of the operating
// system's user; see [WithLogger].
//
// Run returns an error if it did not do what you asked. If status cannot read a part of the data, it prints the other parts and then
// returns an error.
//
// # Choosing a parked event
//
// Each parked event has a number, because its event ID may be missing or shared with another parked event. The commands retry and
// discard-parked take an event ID, a number or a group. If several events match, they change nothing and list the numbers to choose from.
//
// The exception is retry --yes, which takes the event with that number even if another event has it as its event ID. Scripts pass
// numbers, and a retry of the wrong event loses no data.
//
// # Scripts
//
// The flag --yes skips the question before a change. Two changes still need the question, so --yes refuses them. One is to replace the
// answer of a call. The other is to save an answer whose fields differ from those of other answers.
//
// The command group prints a token, which stands for the events that the group has at that moment. If you pass it with --token and --yes
// to a command for groups, events that have failed since are not changed.
//
// The command status prints the first 20 entries of each list. With --json, it prints up to 1,000 groups of parked events, and about
// 10,000 entries of each other list.
//
// The command event --json matches only the whole event ID. It prints a list, in which Kind is "processed", "discarded", "failed" or
// "parked". A processed event has its fields beside Kind. The others have theirs under Discarded, Failed or Parked, so that a script
// cannot mistake them for processed events.
//
// The command parked prints the first 16 KiB of a payload, or 16 MiB with --json.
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
	name := ""
	if len(words) > 0 {
		name = words[0]
	}
	a, isAction := actions[name]
	switch {
	case name == "status" && len(words) == 1:
		return c.status(ctx)
	case name == "event" && len(words) == 2:
		return c.event(ctx, words[1])
	case name == "parked" && len(words) == 2:
		return c.parked(ctx, words[1])
	case name == "group" && len(words) == 3:
		return c.show(c.finder().group(ctx, words[1], words[2]))
	case c.token != "" && (!c.isSure || !a.isForGroup):
		return fmt.Errorf("%w; use --token only for a group, and with --yes", errRefused)
	case a.isForAll && len(words) == 2:
		return c.change(ctx, name, words[1], "", "")
	case isAction && !a.isForAll && !a.NeedsAnswer && len(words) == 3:
		return c.change(ctx, name, words[1], words[2], "")
	case isAction && a.NeedsAnswer && len(words) == 4:
		return c.change(ctx, name, words[1], words[2], words[3])
	}
	return errUsage
}

type command struct {
	store                         Store
	in                            io.Reader
	out                           io.Writer
	asJSON, isSure, hidesPayloads bool
	token                         string
}

// parse returns the arguments without the flags, which may be anywhere before "--".
func (c *command) parse(args []string) (words []string, err error) {
	flags := flag.NewFlagSet("", flag.ContinueOnError)
	flags.SetOutput(io.Discard)
	flags.BoolVar(&c.asJSON, "json", false, "")
	flags.BoolVar(&c.isSure, "yes", false, "")
	flags.BoolVar(&c.hidesPayloads, "no-payloads", false, "")
	flags.StringVar(&c.token, "token", "", "")
	for len(args) > 0 {
		if err := flags.Parse(args); err != nil {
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
	if c.asJSON {
		return errors.Join(c.print(s), s.err())
	}
	fmt.Fprintln(c.out, s.Headline())
	if err := c.list(s); err != nil {
		return err
	}
	table := newTable(c.out, "SUBSCRIBER", "CLAIMS", "LAST EVENT")
	for _, sub := range s.Subscribers {
		table.row(visible(sub.SubscriberID), claimCount(sub.Claims), ago(sub.Newest))
	}
	err := table.Flush()
	fmt.Fprintln(c.out, "\n"+s.Elsewhere())
	return errors.Join(err, s.err())
}

func (c *command) finder() finder {
	find := finder{store: c.store, page: 1, payloadBytes: maxPayload}
	if c.asJSON {
		// JSON has all that comes before the last page.
		find.page, find.payloadBytes = maxParked/perPage, maxPrintedPayload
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
	// A script gets only the event that it names.
	f := &found{finder: c.finder(), Text: id, Open: &status{}}
	f.readEvent(ctx)
	return c.show(f)
}

func (c *command) parked(ctx context.Context, id string) error {
	f := c.finder().parked(ctx, id)
	for _, id := range slices.Compact([]string{id, unescape(id)}) {
		if len(f.Parked) == 0 && id != "" {
			f.readParked(ctx, parking.Query{EventID: id})
		}
	}
	return c.show(f)
}

func (c *command) change(ctx context.Context, name, of, id, answer string) error {
	change, err := findChange(ctx, c.store, name, of, id, answer, c.isSure)
	if err != nil {
		return err
	}
	seen := c.token
	if seen == "" && change.isForGroup {
		seen = change.Seen()
	}
	if !c.isSure && change.IsJSON() {
		fmt.Fprintf(c.out, "%s\n  %s  %s\n", change.Question, visible(of), visible(id))
		if change.Call != nil {
			c.describe(*change.Call)
		}
		if change.Parked != nil {
			c.describeParked(*change.Parked)
		}
		if change.Parking != nil {
			c.field("parked", plural(change.Parking.Events, "event"))
		}
		c.describeGroup(change.ParkedGroup, change.FailedGroup)
		if change.Parked != nil && change.Parked.IsConflict() || change.ParkedGroup != nil && change.ParkedGroup.IsConflict() {
			fmt.Fprintln(c.out, parkedConflict)
		}
		fmt.Fprintln(c.out, change.Consequence)
		if change.NeedsAnswer {
			c.advise(change)
		}
		fmt.Fprintf(c.out, "Type yes to continue: ")
		if !c.confirms(ctx) {
			return fmt.Errorf("%w; confirm with yes, or use --yes", errRefused)
		}
		seen = change.Seen()
		// The event or the call may have changed while the person was deciding.
		if change, err = newChange(ctx, c.store, change.Name, change.Of, change.ID, answer); err != nil {
			return err
		}
	}
	err = change.run(ctx, c.store, seen, seen != "")
	// An error may come after a part of a group was changed.
	if err == nil || change.events > 0 {
		log(ctx, c.store, userName(), change.Name, change.Of, change.ID, change, nil)
		fmt.Fprintln(c.out, change.notice(change.events))
	}
	return err
}

// advise says which answer the change needs, and what is wrong with the one that it has.
func (c *command) advise(change *change) {
	fmt.Fprintln(c.out, change.Fields())
	if change.Call.Example != nil {
		fmt.Fprintf(c.out, "  example  %s\n", visible(string(change.Call.Example)))
	}
	fmt.Fprintf(c.out, "  yours    %s\n", visible(change.Answer))
	if problem := change.Problem(); problem != "" {
		fmt.Fprintf(c.out, "Caution: your answer %s.\n", problem)
	}
}

// confirms waits for an answer, or until ctx is done, as after Ctrl+C. Without a terminal, there is none.
func (c *command) confirms(ctx context.Context) bool {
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
