package replay

import (
	"bufio"
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"iter"
	"slices"
	"strings"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/cmdline"
	"github.com/watermill-idempotency/idempotency/internal/core/rerun"
	"github.com/watermill-idempotency/idempotency/internal/service"
	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/stores"
)

// History lists every event that it has for a topic, oldest first, and ends with the newest. A
// replay calls it twice, and needs the same order both times. Each call must yield new messages with
// the UUID, metadata and payload that the handler's subscriber delivered.
type History = func(ctx context.Context, topic string) iter.Seq2[*message.Message, error]

// Option configures [Run].
type Option func(*options)

type options struct {
	history History
}

// WithHistory says where the events come from. You don't need it for a subscriber from package
// kafkamessage. Pass kafkamessage.History for Watermill's own Kafka subscriber, and a function that
// reads your archive for any other broker.
//
// The messages go straight to the router's middleware, so history has to make any changes that a
// wrapper around the subscriber would. For a rebuild, it must have every event that was ever published.
func WithHistory(history History) Option {
	return func(o *options) { o.history = history }
}

// IsRunning reports whether ctx belongs to an event that's being replayed. A handler can use it to
// leave out an email, or any other call that doesn't go through Call.Once.
func IsRunning(ctx context.Context) bool {
	return rerun.From(ctx) != nil
}

// Run executes the replay command. args start with the handler's subscriber ID, and --help lists the
// flags. The router needs its handlers and one middleware's Install, and must not be running. Run
// starts it without subscribing to any broker, and closes it before it returns.
//
// If the command is interrupted or stops at an event, the handlers stay paused. The same command then
// continues where it left off, and --put-back restores the old rows and claims.
//
// The store's role must own the library's tables and those that the flags name, because the command
// puts triggers on them while it works. It also needs BYPASSRLS if row-level security applies to it, and
// at least two connections.
func Run(
	ctx context.Context, router *message.Router, args []string, stdin io.Reader, stdout io.Writer, opts ...Option,
) error {
	c := &command{in: stdin, out: stdout}
	for _, opt := range opts {
		opt(&c.options)
	}

	err := c.run(ctx, router, args)
	if err == nil || errors.Is(err, flag.ErrHelp) {
		return nil
	}
	return cmdline.EscapeError(fmt.Errorf("replay: %w", err), args)
}

// command is one call to [Run].
type command struct {
	options
	request

	db      database
	record  record
	session rerun.Session
	handler *rerun.Handler

	// These describe the events that this command has run.
	hasDroppedMessages      bool
	finalFailures, filtered int

	// isContinuing is set if an earlier command did the undo.
	isContinuing bool

	in      io.Reader
	answers *bufio.Scanner
	out     io.Writer
}

func (c *command) run(ctx context.Context, router *message.Router, args []string) error {
	var err error
	if c.request, err = parse(args, c.out); err != nil {
		return err
	}
	if c.db, err = findDatabase(ctx, router); err != nil {
		return err
	}

	stopRouter, err := c.startRouter(ctx, router)
	if err != nil {
		return err
	}
	defer stopRouter()

	return c.db.exclusively(ctx, func() error { return c.proceed(ctx) })
}

// findDatabase returns the database of the middleware that's installed on the router.
func findDatabase(ctx context.Context, router *message.Router) (database, error) {
	services := slices.Compact(service.On(router))
	if len(services) != 1 || router.IsRunning() {
		return database{}, errors.New("the router must have exactly one middleware's Install, and must not be running yet")
	}

	list := func(_ context.Context, db stores.Database) ([]stores.Database, error) {
		return []stores.Database{db}, nil
	}
	found, err := stores.Gather(ctx, services[0].Store, "", list)
	if err != nil {
		return database{}, err
	}

	if len(found) != 1 || found[0].Shard != "" || found[0].Tables.Dialect != (tables.PostgreSQL{}) {
		return database{}, errors.New("the store must be a single PostgreSQL database; " +
			"for other stores, see docs/guides/recover.md#replay-on-mysql-or-sqlite")
	}
	return database{Parts: found[0].Parts, fill: tables.In(found[0].Tables.Schema)}, nil
}

// startRouter runs the router, which then fills in the session.
func (c *command) startRouter(ctx context.Context, router *message.Router) (stop func(), err error) {
	c.session = rerun.Session{SubscriberID: c.subscriberID, History: c.history}

	var runErr error
	stopped := make(chan struct{})
	go func() {
		defer close(stopped)
		runErr = router.Run(rerun.WithSession(context.WithoutCancel(ctx), &c.session))
	}()

	select {
	case <-stopped:
		return nil, errors.Join(errors.New("the router didn't start"), runErr)
	case <-router.Running():
	}

	// Closing interrupts an event that's waiting. An error from it says nothing about the replay.
	ctx, cancel := context.WithCancel(ctx)
	context.AfterFunc(ctx, func() { _ = router.Close() })

	return func() {
		cancel()
		<-stopped
	}, nil
}

// proceed takes a new or unfinished replay through its remaining steps.
func (c *command) proceed(ctx context.Context) error {
	if err := c.load(ctx); err != nil {
		return err
	}

	switch {
	case c.record.State == stateFinished || c.record.State == statePutBack:
		return c.end(ctx)
	case c.isPutBack:
		return c.putBack(ctx)
	}

	if err := c.findHandler(); err != nil {
		return err
	}
	if err := c.adoptPlan(ctx); err != nil {
		return err
	}

	var events *eventList
	var err error
	if c.record.State == stateUndone {
		events, err = c.reopen(ctx)
	} else {
		events, err = c.begin(ctx)
	}
	if err == nil {
		err = c.runEvents(ctx, events)
	}
	if err == nil {
		err = c.finish(ctx)
	}
	if err != nil {
		return c.stop(context.WithoutCancel(ctx), err)
	}
	return c.end(ctx)
}

func (c *command) findHandler() error {
	switch len(c.session.Handlers) {
	case 0:
		return fmt.Errorf("this service has no protected handler with the subscriber ID %q; it has %q",
			c.subscriberID, slices.Sorted(slices.Values(c.session.SubscriberIDs)))
	case 1:
		c.handler = c.session.Handlers[0]
	default:
		return fmt.Errorf("several handlers share the subscriber ID %q, and their events have no common order", c.subscriberID)
	}

	if c.handler.History == nil {
		return errors.New("the handler's subscriber can't read old events; " +
			"pass WithHistory to Run, with kafkamessage.History or a function that reads your archive")
	}
	return nil
}

// begin stops the handlers, makes sure that every event can come back, and undoes their work.
func (c *command) begin(ctx context.Context) (*eventList, error) {
	handlers, err := c.handlersToPause(ctx)
	if err != nil {
		return nil, err
	}
	c.printf("If you interrupt this command, the handlers stay paused until you run it again.\n")
	if err := c.pause(ctx, handlers...); err != nil {
		return nil, err
	}

	events, err := c.chooseEvents(ctx)
	if err != nil {
		return nil, err
	}

	preview, err := c.rehearse(ctx, events)
	if err != nil {
		return nil, err
	}

	c.printPlan(events, preview)
	if preview.changedRows > 0 {
		if err := c.confirmDiscard(ctx, "Discard the changes in those rows?"); err != nil {
			return nil, err
		}
	}
	if !c.isConfirmed && !c.ask(ctx, "Start the replay?") {
		return nil, errors.New("the replay wasn't confirmed (a script can add --yes)")
	}

	if err := c.startCopying(ctx); err != nil {
		return nil, err
	}
	return events, c.undo(ctx, events, preview)
}

// reopen continues a replay whose undo has committed.
func (c *command) reopen(ctx context.Context) (*eventList, error) {
	c.isContinuing = true
	c.printf("Continuing replay %d.\n", c.record.ID)

	if err := c.pause(ctx, append([]string{c.subscriberID}, c.record.Paused...)...); err != nil {
		return nil, err
	}
	if err := c.startCopying(ctx); err != nil {
		return nil, err
	}
	return c.remainingEvents(ctx)
}

// stop leaves the database in a safe state after an error, and adds what the user can do next.
func (c *command) stop(ctx context.Context, cause error) error {
	// Only the database knows whether a COMMIT that returned an error went through.
	err := c.load(ctx)
	if err == nil {
		switch {
		case c.record.State == stateFinished:
			return c.end(ctx)
		case c.record.State != stateUndone:
			err = c.abandon(ctx)
		case errors.Is(cause, errUnsafeStart):
			err = c.putBack(ctx)
		default:
			return fmt.Errorf("%w\nThe handlers stay paused. Run the command again to continue, or add --put-back to give up. "+
				"To change --table or --undo-sql, put it back first", cause)
		}
	}

	if err != nil {
		return fmt.Errorf("%w\nThe handlers may still be paused, so run the command again, or add --put-back: %w", cause, err)
	}
	return fmt.Errorf("%w\nNothing was changed", cause)
}

// confirmDiscard asks before other code's changes are lost. --yes isn't enough for that.
func (c *command) confirmDiscard(ctx context.Context, question string) error {
	if c.record.DiscardsChanges || !c.isConfirmed && c.ask(ctx, question) {
		return nil
	}
	return errors.New("the replay would overwrite rows that other code has written to; " +
		"if the changes shown don't matter, or once you've saved them, add --discard-changes")
}

func (c *command) ask(ctx context.Context, question string) bool {
	c.printf("%s Type yes to continue: ", question)
	if c.in == nil {
		return false
	}

	if c.answers == nil {
		c.answers = bufio.NewScanner(c.in)
	}

	// A read can't be interrupted, so it's abandoned instead.
	isYes := make(chan bool, 1)
	go func() { isYes <- c.answers.Scan() && strings.EqualFold(strings.TrimSpace(c.answers.Text()), "yes") }()

	select {
	case answer := <-isYes:
		return answer
	case <-ctx.Done():
		return false
	}
}

// printf escapes what it prints, since event IDs and rows could otherwise control the terminal.
func (c *command) printf(format string, args ...any) {
	_, _ = fmt.Fprint(c.out, cmdline.Escape(fmt.Sprintf(format, args...), nil))
}
