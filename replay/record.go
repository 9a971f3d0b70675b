package replay

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/watermill-idempotency/idempotency/internal/cmdline"
	"github.com/watermill-idempotency/idempotency/internal/core/pause"
	"github.com/watermill-idempotency/idempotency/internal/tables/audit"
	"github.com/watermill-idempotency/idempotency/internal/tables/pauses"
)

// createTables runs on first use rather than as a migration, so that the command can ship with a fix.
const createTables = `
	create table {schema}idempotency_replay (
		id            bigint generated always as identity primary key,
		subscriber_id text collate "C" not null,
		started_at    timestamptz not null default now(),
		ended_at      timestamptz,
		state         text not null,
		plan          jsonb not null
	);

	-- The events to run, with their old claims. writer is the transaction that processed the event.
	create table {schema}idempotency_replay_event (
		replay_id    bigint not null references {schema}idempotency_replay on delete cascade,
		event_id     text collate "C" not null,
		claimed_at   timestamptz, -- null if a rebuild found no claim
		topic        text,
		fingerprint  bytea,
		writer       xid,
		ordering_key bytea,
		primary key (replay_id, event_id)
	);

	-- Each row that the replay has changed. Rows are text, so they don't keep a migration from changing their table.
	create table {schema}idempotency_replay_copy (
		replay_id bigint not null references {schema}idempotency_replay on delete cascade,
		id        bigint generated always as identity,
		source    text not null, -- the table, or idempotency_call for a changed request
		part      text,          -- the table or its partition, or the call's NAME/KEY
		old_row   text,
		new_row   text,
		writer    xid,           -- of old_row
		changes   jsonb,         -- of an update, as {"column": [old, new]}
		primary key (replay_id, id)
	)`

// state is how far a replay has come. Each step commits together with its state.
type state string

const (
	statePlanned  state = "planned"
	stateUndone   state = "undone"
	stateFinished state = "finished"
	statePutBack  state = "put-back"
)

// record is the stored form of a replay. Its ID is zero until it's saved.
type record struct {
	ID           int64  `json:"id"`
	SubscriberID string `json:"subscriber_id"`
	State        state  `json:"state"`
	notes        `json:"plan"`
}

// notes is the plan, and what the replay has to remember besides. Its JSON is a storage format.
type notes struct {
	plan

	// UndoTables are the tables that UndoSQL writes to.
	UndoTables []string `json:"undo_tables"`

	// Paused has the handlers that weren't paused until the replay paused them.
	Paused []string `json:"paused"`

	// Writer is the transaction of the undo, and later that of the put-back.
	Writer uint32 `json:"writer"`

	// Overtaking counts the new events that ran before the replay had finished.
	Overtaking int64 `json:"overtaking"`

	// MayHaveNewEvents is set if a rebuild can't tell expired claims from unprocessed events.
	MayHaveNewEvents bool `json:"may_have_new_events"`
}

// written lists all the tables that the handler may write to.
func (n notes) written() []string {
	return union(n.Tables, n.Overwrites, n.Unchecked, n.UndoTables)
}

// checked lists the tables whose old rows neither the undo nor the user has accounted for.
func (n notes) checked() []string {
	if n.IsRebuild {
		return without(n.Overwrites, n.Tables, n.Unchecked, n.UndoTables)
	}
	return without(union(n.Overwrites, n.Tables), n.Unchecked, n.UndoTables)
}

// load reads the database's unfinished replay, if it has one.
func (c *command) load(ctx context.Context) error {
	c.record = record{}

	return c.db.transact(ctx, func(tx txn) error {
		var isOwner, exists, hasKeys bool
		err := tx.scan(ctx, `select pg_has_role(relowner, 'usage'), to_regclass('{schema}idempotency_replay') is not null,
				exists (select from pg_attribute where attrelid = to_regclass('{schema}idempotency_replay_event') and attname = 'ordering_key')
			from pg_class where oid = '{schema}idempotency_claim'::regclass`, nil, &isOwner, &exists, &hasKeys)
		switch {
		case err != nil:
			return err
		case !isOwner:
			return errors.New("this role doesn't own the library's tables; connect as the role that runs your migrations")
		case !exists:
			return tx.exec(ctx, createTables)
		}

		// Tables from before schema 7 may hold an unfinished replay.
		if !hasKeys {
			if err := tx.exec(ctx, `alter table {schema}idempotency_replay_event add column ordering_key bytea`); err != nil {
				return err
			}
		}

		// The lock waits for the last transaction of a command that was killed.
		found, err := list[record](ctx, tx, `select * from {schema}idempotency_replay where ended_at is null for update`)
		if err != nil || len(found) == 0 {
			return err
		}
		if found[0].SubscriberID != c.subscriberID {
			return fmt.Errorf("the replay of %q is unfinished; continue it or put it back first", found[0].SubscriberID)
		}

		c.record = found[0]
		return nil
	})
}

// adoptPlan combines the flags with the unfinished replay, if any, and saves the result.
func (c *command) adoptPlan(ctx context.Context) error {
	return c.db.transact(ctx, func(tx txn) error {
		flags, stored := c.flags, &c.record.plan
		for _, names := range []*[]string{&flags.Tables, &flags.Overwrites, &flags.Unchecked} {
			if err := resolveTables(ctx, tx, *names); err != nil {
				return err
			}
			*names = union(*names)
		}

		if flags.hasScope() && c.record.State != stateUndone {
			*stored, c.record.State = flags, statePlanned
		}

		switch {
		case !stored.hasScope():
			return errors.New("the handler has no unfinished replay; to start one, add --since TIME or --rebuild")
		case stored.IsRebuild && len(stored.Tables) == 0:
			return errors.New("a rebuild needs a --table for each table to empty")
		case flags.hasScope() && flags.scope() != stored.scope(),
			len(without(flags.Tables, stored.Tables)) > 0,
			flags.UndoSQL != "" && flags.UndoSQL != stored.UndoSQL:
			return fmt.Errorf("an unfinished replay, with %s and the tables %q, has another time, --table or --undo-sql; "+
				"leave out those flags to continue it, or use --put-back and start again", stored.scope(), stored.Tables)
		}

		stored.Overwrites = union(stored.Overwrites, flags.Overwrites)
		stored.Unchecked = union(stored.Unchecked, flags.Unchecked)
		stored.AcceptsRequests = stored.AcceptsRequests || flags.AcceptsRequests
		stored.AllowsNewCalls = stored.AllowsNewCalls || flags.AllowsNewCalls
		stored.DiscardsChanges = stored.DiscardsChanges || flags.DiscardsChanges

		if c.record.ID == 0 {
			err := tx.scan(ctx, `with marker as (insert into {schema}idempotency_claim (subscriber_id, event_id, topic)
					values ($2, $3, '') on conflict do nothing)
				insert into {schema}idempotency_replay (subscriber_id, state, plan) values ($1, '', '{}') returning id`,
				[]any{c.subscriberID, pause.ReplayPrefix + c.subscriberID, pause.EventID}, &c.record.ID)
			if err != nil {
				return err
			}
		}
		return c.save(ctx, tx)
	})
}

// resolveTables replaces each name with its quoted, schema-qualified form.
func resolveTables(ctx context.Context, tx txn, names []string) error {
	for i, name := range names {
		found, err := list[struct {
			Name   string
			IsOurs bool
		}](ctx, tx, `select `+rootName+` as name, pg_has_role(c.relowner, 'usage') as isours from pg_class c
			where c.oid = to_regclass($1) and c.relkind <> 'f' and not c.relispartition and c.relname !~ '^idempotency_' and `+isUserTable, name)

		switch {
		case err != nil:
			return fmt.Errorf("look for the table %q: %w", name, err)
		case len(found) == 0:
			return fmt.Errorf("%q isn't one of your tables; write each name as you would in SQL, in a flag of its own", name)
		case !found[0].IsOurs:
			return fmt.Errorf("this role doesn't own %s; connect as the role that runs your migrations", name)
		}
		names[i] = found[0].Name
	}
	return nil
}

func (c *command) save(ctx context.Context, tx txn) error {
	data, err := json.Marshal(c.record.notes)
	if err != nil {
		return err
	}
	return tx.exec(ctx, `update {schema}idempotency_replay set state = $2, plan = $3::text::jsonb where id = $1`,
		c.record.ID, string(c.record.State), string(data))
}

// advance saves the next state, and adds the step to the audit log.
func (c *command) advance(ctx context.Context, tx txn, next state, action string) error {
	c.record.State = next
	if err := c.save(ctx, tx); err != nil {
		return err
	}

	position := fmt.Sprintf("replay %d, %s", c.record.ID, strings.TrimPrefix(c.record.scope(), "--"))
	return c.audit(ctx, tx, action, audit.Subject{SubscriberID: c.subscriberID, Position: position})
}

func (c *command) audit(ctx context.Context, tx txn, action string, subjects ...audit.Subject) error {
	_, err := c.db.Audit.SaveIn(ctx, tx.conn, &audit.Author{User: cmdline.UserName(), Action: action}, subjects)
	return err
}

// handlersToPause includes the database's other handlers. They may need the undone rows, or those of an
// event that's waiting, as a cancellation needs its order.
func (c *command) handlersToPause(ctx context.Context) ([]string, error) {
	if c.record.OthersRun {
		return []string{c.subscriberID}, nil
	}

	ids := slices.Clone(c.session.SubscriberIDs)
	for id := ""; ; {
		var err error
		if id, err = c.db.Claims.NextSubscriber(ctx, id); id == "" {
			return union(ids), err
		}
		if !pause.Owns(id) {
			ids = append(ids, id)
		}
	}
}

// pause returns once the database refuses the handlers' events. It first records which pauses are the
// replay's own, so that it leaves the others in place even if it's killed.
func (c *command) pause(ctx context.Context, subscriberIDs ...string) error {
	err := c.db.transact(ctx, func(tx txn) error {
		running, err := texts(ctx, tx, `select id from unnest($1::text[]) id
			where not exists (select from {schema}idempotency_claim where subscriber_id = $2 || id and event_id = $3)`,
			subscriberIDs, pause.Prefix, pause.EventID)
		if err != nil {
			return err
		}

		c.record.Paused = union(c.record.Paused, running)
		return c.save(ctx, tx)
	})
	if err != nil {
		return err
	}

	c.printf("Pausing %s, after the events in progress.\n", strings.Join(union(subscriberIDs), ", "))
	err = c.db.Pauses.Pause(ctx, subscriberIDs...)
	if errors.Is(err, pauses.ErrBusy) {
		return fmt.Errorf("%w; wait for the slow events or stop the service, and run the command again", err)
	}
	return err
}

// abandon forgets a replay that hasn't undone anything.
func (c *command) abandon(ctx context.Context) error {
	return c.release(ctx, c.record.Paused, `delete from {schema}idempotency_replay where id = $1`)
}

// end lets the handlers run again after the replay has finished or been put back.
func (c *command) end(ctx context.Context) error {
	resumed := c.record.Paused
	if c.record.State == stateFinished {
		resumed = union(resumed, []string{c.subscriberID})
	}

	if err := c.release(ctx, resumed, `update {schema}idempotency_replay set ended_at = now() where id = $1`); err != nil {
		return fmt.Errorf("can't resume the handlers, so run the command again: %w", err)
	}

	if c.record.State == stateFinished {
		return c.printResult(ctx)
	}

	c.printf("The old rows and claims are back.\n")
	if !slices.Contains(resumed, c.subscriberID) {
		c.printf("%s stays paused, as it was before.\n", c.subscriberID)
	}
	return nil
}

// release resumes handlers, and then runs a statement that ends the replay in $1.
func (c *command) release(ctx context.Context, subscriberIDs []string, statement string) error {
	if len(subscriberIDs) > 0 {
		if err := c.resume(ctx, subscriberIDs); err != nil {
			return err
		}
		c.printf("Resumed %s.\n", strings.Join(subscriberIDs, ", "))
	}
	c.stopCopying(ctx)

	return c.db.transact(ctx, func(tx txn) error {
		return tx.exec(ctx, `with marker as (delete from {schema}idempotency_claim where subscriber_id = $2) `+statement,
			c.record.ID, pause.ReplayPrefix+c.subscriberID)
	})
}

// resume first records how long each handler has waited, so that purge-calls keeps its backlog's calls.
func (c *command) resume(ctx context.Context, subscriberIDs []string) error {
	paused, err := c.db.Pauses.List(ctx)
	if err != nil {
		return err
	}

	var subjects []audit.Subject
	for _, p := range paused {
		if slices.Contains(subscriberIDs, p.SubscriberID) {
			subjects = append(subjects, audit.Subject{SubscriberID: p.SubscriberID, Position: p.PausedAt.UTC().Format(audit.PausedSince)})
		}
	}
	if len(subjects) > 0 {
		if err := c.db.transact(ctx, func(tx txn) error { return c.audit(ctx, tx, audit.Resume, subjects...) }); err != nil {
			return err
		}
	}
	return c.db.Pauses.Resume(ctx, subscriberIDs...)
}
