package replay

import (
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"strings"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/commands"
)

const usage = `Usage:
  replay SUBSCRIBER --since TIME [flags]   undo the events processed since then, and run them again
  replay SUBSCRIBER --rebuild [flags]      empty the tables, and run all the topic's events
  replay SUBSCRIBER                        continue an unfinished replay
  replay SUBSCRIBER --put-back             give up an unfinished replay

Cover each table that the handler writes to with one of these, repeating them as needed:
  --table TABLE       remove the rows whose event_id column names one of the events. Don't use it
                      for a table whose event_id gets updated
  --overwrites TABLE  the handler only sets values, as in x = 5, so running it again does no harm
  --undo-sql FILE     SQL that reverses other writes, such as x = x + 5. It runs first, and finds
                      the events in removed_claim and each TABLE's rows in removed_TABLE
  --unchecked TABLE   let the events' writes count twice, which may be fine for an audit log

Other flags:
  --accept-changed-requests  use a call's saved response even if its request has changed
  --allow-new-calls          let Call.Once make a call that has no record
  --discard-changes          go ahead although other code has changed the rows
  --others-keep-running      pause only this handler, because no other handler needs its rows
  --payload ID=FILE          use the file as the payload of an event that was corrected
  --yes                      don't ask for confirmation
`

// request is what the command line asks for.
type request struct {
	subscriberID string
	flags        plan
	payloads     map[string][]byte
	isPutBack    bool
	isConfirmed  bool
}

// plan holds the flags that last for the whole replay. Its JSON is a storage format.
type plan struct {
	Since     time.Time `json:"since,omitzero"`
	IsRebuild bool      `json:"rebuild"`

	Tables     []string `json:"tables"`
	Overwrites []string `json:"overwrites"`
	Unchecked  []string `json:"unchecked"`
	UndoSQL    string   `json:"undo_sql"`

	AcceptsRequests bool `json:"accept_changed_requests"`
	AllowsNewCalls  bool `json:"allow_new_calls"`
	DiscardsChanges bool `json:"discard_changes"`
	OthersRun       bool `json:"others_keep_running"`
}

func (p plan) hasScope() bool {
	return p.IsRebuild || !p.Since.IsZero()
}

func (p plan) scope() string {
	if p.IsRebuild {
		return "--rebuild"
	}
	return "--since " + p.Since.UTC().Format(time.RFC3339Nano)
}

func parse(args []string, out io.Writer) (request, error) {
	r := request{payloads: make(map[string][]byte)}
	flags := r.flagSet()

	// Package flag stops at the first argument that isn't a flag.
	var positional []string
	for len(args) > 0 {
		if err := flags.Parse(args); err != nil {
			if errors.Is(err, flag.ErrHelp) {
				_, _ = fmt.Fprint(out, usage)
			}
			return request{}, fmt.Errorf("%w; see --help", err)
		}

		if args = flags.Args(); len(args) > 0 {
			positional, args = append(positional, args[0]), args[1:]
		}
	}

	switch {
	case len(positional) != 1:
		return request{}, fmt.Errorf("expected the handler's subscriber ID, but got %q; "+
			"give each table its own flag, and put quotes around a time with spaces; see --help", positional)
	case r.flags.IsRebuild && !r.flags.Since.IsZero():
		return request{}, errors.New("use either --since or --rebuild")
	}

	r.subscriberID = positional[0]
	return r, nil
}

func (r *request) flagSet() *flag.FlagSet {
	flags := flag.NewFlagSet("replay", flag.ContinueOnError)
	flags.SetOutput(io.Discard)
	p := &r.flags

	flags.Func("since", "", func(text string) error {
		since, err := commands.ParseSince(text)
		p.Since = since.Truncate(time.Microsecond)
		return err
	})

	lists := map[string]*[]string{"table": &p.Tables, "overwrites": &p.Overwrites, "unchecked": &p.Unchecked}
	for name, list := range lists {
		flags.Func(name, "", func(table string) error {
			*list = append(*list, table)
			return nil
		})
	}

	flags.Func("undo-sql", "", func(path string) error {
		if p.UndoSQL != "" {
			return errors.New("put all the statements in one file")
		}
		text, err := os.ReadFile(path) //nolint:gosec // The user names the file.
		p.UndoSQL = strings.TrimPrefix(string(text), "\ufeff")
		return err
	})
	flags.Func("payload", "", func(text string) (err error) {
		id, path, ok := strings.CutLast(text, "=")
		if !ok {
			return errors.New("expected EVENT_ID=FILE")
		}
		r.payloads[id], err = os.ReadFile(path) //nolint:gosec // The user names the file.
		return err
	})

	flags.BoolVar(&p.IsRebuild, "rebuild", false, "")
	flags.BoolVar(&p.AcceptsRequests, "accept-changed-requests", false, "")
	flags.BoolVar(&p.AllowsNewCalls, "allow-new-calls", false, "")
	flags.BoolVar(&p.DiscardsChanges, "discard-changes", false, "")
	flags.BoolVar(&p.OthersRun, "others-keep-running", false, "")
	flags.BoolVar(&r.isPutBack, "put-back", false, "")
	flags.BoolVar(&r.isConfirmed, "yes", false, "")
	return flags
}
