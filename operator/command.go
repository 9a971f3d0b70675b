package operator

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"io"
	"strings"
	"text/tabwriter"

	"github.com/watermill-idempotency/idempotency"
)

// Usage lists most commands of [Run], which prints all for --help.
const Usage = `  status                          what needs a person, and what each subscriber did lately
  event ID                        which subscribers have processed an event
  forget SUBSCRIBER ID            process an event again
  discard SUBSCRIBER ID           delete the unpublished messages of an event
  executed NAME KEY ANSWER        settle an uncertain call with its answer, as JSON
  not-executed NAME KEY           let an uncertain call be made again

  --json                          print the result of status and event as JSON
  --yes                           do not ask before a change
`

// help lists all commands. [Usage] cannot grow, because the value of a constant is a part of the API.
const help = Usage + `
  event NAME/KEY                  the request and the answer of a call
  dismiss SUBSCRIBER ID           take a failed event off the list
`

var errUsage = errors.New("unknown command or wrong number of arguments; the commands are:\n" + strings.TrimSuffix(help, "\n"))

// Run executes the command in args. Changes must be confirmed on in, unless args contains --yes. It is for a subcommand of
// your service. Package cmd/idempotency does the same for a database URL.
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
	case isAction && !a.NeedsAnswer && len(words) == 3:
		return c.change(ctx, name, words[1], words[2], "")
	case isAction && a.NeedsAnswer && len(words) == 4:
		return c.change(ctx, name, words[1], words[2], words[3])
	}
	return errUsage
}

type command struct {
	store          Store
	in             io.Reader
	out            io.Writer
	asJSON, isSure bool
}

// parse returns the arguments without the flags, which may be anywhere before "--".
func (c *command) parse(args []string) (words []string, err error) {
	flags := flag.NewFlagSet("", flag.ContinueOnError)
	flags.SetOutput(io.Discard)
	flags.BoolVar(&c.asJSON, "json", false, "")
	flags.BoolVar(&c.isSure, "yes", false, "")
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
		table.row(visible(sub.SubscriberID), amount(sub.Claims), ago(sub.Newest))
	}
	err := table.Flush()
	fmt.Fprintln(c.out, "\n"+s.Elsewhere())
	return errors.Join(err, s.err())
}

// list prints the first page of the items that need a person.
func (c *command) list(s *status) error {
	calls := newTable(c.out, "UNCERTAIN CALL", "KEY", "BEGUN", "REQUEST")
	for _, call := range s.ShownCalls() {
		calls.row(visible(call.Name), visible(call.Key), ago(call.BegunAt), visible(string(call.Request)))
	}
	failed := newTable(c.out, "FAILED EVENT", "SUBSCRIBER", "FAILED", "ERROR")
	for _, e := range s.ShownFailed() {
		failed.row(visible(e.EventID), visible(e.SubscriberID), ago(e.FailedAt), visible(e.Error))
	}
	unpublished := newTable(c.out, "UNPUBLISHED EVENT", "SUBSCRIBER", "PROCESSED", "MESSAGES")
	for _, e := range s.ShownUnpublished() {
		unpublished.row(visible(e.EventID), visible(e.SubscriberID), ago(e.ClaimedAt), fmt.Sprint(e.Messages))
	}
	err := errors.Join(calls.Flush(), failed.Flush(), unpublished.Flush())
	if s.Next() > 0 {
		fmt.Fprintf(c.out, "\nThese are the first %d of each. To get all, use --json.\n", perPage)
	}
	return err
}

func (c *command) event(ctx context.Context, id string) error {
	if c.asJSON {
		records, err := c.store.Find(ctx, id)
		if err != nil {
			return err
		}
		// An empty list must be [] in JSON, not null.
		return c.print(append([]*idempotency.Record{}, records...))
	}
	f := search(ctx, c.store, id, 1)
	for _, r := range f.Records {
		fmt.Fprintf(c.out, "%s skips redeliveries, because it processed the event %s (%s, topic %s).\n", visible(r.SubscriberID), ago(r.ClaimedAt), exactTime(r.ClaimedAt), visible(r.Topic))
		if len(r.Produced) > 0 {
			fmt.Fprintf(c.out, "  %s not published yet\n", plural(len(r.Produced), "message"))
		}
	}
	for _, e := range f.Failed {
		fmt.Fprintf(c.out, "%s failed %s (%s, topic %s).\n", visible(e.SubscriberID), ago(e.FailedAt), exactTime(e.FailedAt), visible(e.Topic))
		fmt.Fprintf(c.out, "  %s\n  %s\n", visible(e.Error), e.Advice())
	}
	for _, call := range f.Calls {
		fmt.Fprintln(c.out, call.State())
		c.describe(call)
	}
	if text := f.NotFound(); text != "" {
		fmt.Fprintln(c.out, text)
	}
	return errors.Join(c.list(f.Open), f.Open.err())
}

func (c *command) describe(call call) {
	fmt.Fprintf(c.out, "  begun    %s\n  request  %s\n", exactTime(call.BegunAt), visible(string(call.Request)))
	if call.Answer != nil {
		fmt.Fprintf(c.out, "  answer   %s\n", visible(string(call.Answer)))
	}
	for _, e := range call.Waiting {
		fmt.Fprintf(c.out, "  waiting  %s for %s, from topic %s\n", visible(e.EventID), visible(e.SubscriberID), visible(e.Topic))
	}
}

func (c *command) print(value any) error {
	encoder := json.NewEncoder(c.out)
	encoder.SetIndent("", "  ")
	return encoder.Encode(value)
}

func (c *command) change(ctx context.Context, name, of, id, answer string) error {
	change, err := newChange(ctx, c.store, name, of, id, answer)
	if err != nil {
		return err
	}
	seen := ""
	if !c.isSure && change.IsJSON() {
		fmt.Fprintf(c.out, "%s\n  %s  %s\n", change.Question, visible(of), visible(id))
		if change.Call != nil {
			c.describe(*change.Call)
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
		if change, err = newChange(ctx, c.store, name, of, id, answer); err != nil {
			return err
		}
	}
	if err := change.run(ctx, c.store, seen, seen != ""); err != nil {
		return err
	}
	fmt.Fprintln(c.out, change.done)
	return nil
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

// table prints its heading with the first row.
type table struct {
	*tabwriter.Writer
	heading []string
}

func newTable(out io.Writer, heading ...string) *table {
	return &table{tabwriter.NewWriter(out, 0, 0, 2, ' ', 0), heading}
}

func (t *table) row(cells ...string) {
	if t.heading != nil {
		fmt.Fprintln(t, "\n"+strings.Join(t.heading, "\t"))
		t.heading = nil
	}
	fmt.Fprintln(t, strings.Join(cells, "\t"))
}
