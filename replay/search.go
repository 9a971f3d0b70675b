package replay

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"iter"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/contract"
	"github.com/watermill-idempotency/idempotency/internal/core/event"
	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/audit"
	"github.com/watermill-idempotency/idempotency/internal/wait"
)

// publishTimeout is how long a replay waits for the messages that the last events have returned.
const publishTimeout = 5 * time.Second

const (
	// isFinalFailure is true if the claim c is from an OnFinalFailure callback.
	isFinalFailure = `exists (select from {schema}idempotency_change a where a.event_id = c.event_id
		and a.subscriber_id = c.subscriber_id and a.action = '` + audit.FinalFailure + `' and a.changed_at >= c.claimed_at)`

	// isProcessed is true if the claim c is one of the handler $1's since $2, and not from a discard.
	isProcessed = `c.subscriber_id = $1 and c.claimed_at >= $2 and not starts_with(c.topic, '` + event.DiscardedPrefix + `')`

	// isChosen is true if the replay undoes the event of the claim c. $3 is true for a rebuild. Other
	// services may have acted on a final failure, so it stands unless its rows have to be rebuilt.
	isChosen = isProcessed + ` and ($3 or not ` + isFinalFailure + `)`

	// isStray is true if the claim c of an undone event is from discarding a parked copy or conflict, which
	// would have left the real claim alone. Only a skip leaves the event out.
	isStray = `starts_with(c.topic, '` + event.DiscardedPrefix + `') and not exists (select from {schema}idempotency_change a
		where a.event_id = c.event_id and a.subscriber_id = c.subscriber_id and a.action = 'skip' and a.changed_at >= c.claimed_at)`

	// isRemaining is true if the row e of idempotency_replay_event has yet to run for the handler $1.
	isRemaining = `not exists (select from {schema}idempotency_claim c where c.subscriber_id = $1 and c.event_id = e.event_id
		and not (` + isStray + `))`
)

// eventList holds the events that a replay has to run.
type eventList struct {
	byID map[string]*listedEvent

	// inOrder has the events that the search has found, in the history's order.
	inOrder []*listedEvent

	// These counts are for the plan.
	unclaimed, unreadable, finalFailures int
}

type listedEvent struct {
	id          string
	fingerprint []byte
	hadClaim    bool
	isFound     bool
	hasRun      bool
}

func (c *command) chosenArgs() []any {
	return []any{c.subscriberID, c.record.Since, c.record.IsRebuild}
}

// chooseEvents returns the events for a new replay, or an error unless the history has all of them.
func (c *command) chooseEvents(ctx context.Context) (*eventList, error) {
	if err := c.awaitPublished(ctx); err != nil {
		return nil, err
	}

	events := &eventList{}
	var settled []string
	err := c.db.transact(ctx, func(tx txn) error {
		err := events.read(ctx, tx, `select event_id, fingerprint, true from {schema}idempotency_claim c where `+isChosen, c.chosenArgs()...)
		if err != nil {
			return err
		}

		if c.record.IsRebuild {
			settled, err = c.listSettled(ctx, tx)
		} else {
			err = c.checkSince(ctx, tx, events)
		}
		if err != nil {
			return err
		}
		return c.checkPayloads(ctx, tx, events)
	})
	if err != nil {
		return nil, err
	}

	if !c.record.IsRebuild {
		return events, c.search(ctx, events, nil)
	}

	isSettled := make(map[string]bool)
	for _, id := range settled {
		isSettled[id] = true
	}
	c.record.MayHaveNewEvents = false

	// An event without a claim may have lost it to the retention, or be older than the middleware.
	addUnclaimed := func(id string, msg *message.Message) {
		isWaiting, isKnown := msg.Context().Value(contract.WaitingKey{}).(bool)
		if isWaiting || isSettled[id] {
			return
		}

		fingerprint, err := c.handler.Events.Fingerprint(msg)
		if err != nil {
			events.unreadable++
			return
		}
		events.byID[id] = &listedEvent{id: id, fingerprint: fingerprint}
		events.unclaimed++
		c.record.MayHaveNewEvents = c.record.MayHaveNewEvents || !isKnown
	}

	err = c.search(context.WithValue(ctx, contract.WholeTopicKey{}, true), events, addUnclaimed)
	if err == nil && len(events.inOrder) == 0 {
		err = fmt.Errorf("the topic %s has no events to rebuild the tables from", c.handler.Topic)
	}
	return events, err
}

// remainingEvents returns the undone events that haven't run yet. It searches for them again, because
// the others must not overtake one that has left the history in the meantime.
func (c *command) remainingEvents(ctx context.Context) (*eventList, error) {
	events := &eventList{}
	err := c.db.transact(ctx, func(tx txn) error {
		err := events.read(ctx, tx, `select event_id, fingerprint, claimed_at is not null
			from {schema}idempotency_replay_event e where replay_id = $2 and `+isRemaining, c.subscriberID, c.record.ID)
		if err != nil {
			return err
		}
		return c.checkPayloads(ctx, tx, events)
	})
	if err != nil || len(events.byID) == 0 {
		return events, err
	}
	return events, c.search(ctx, events, nil)
}

func (l *eventList) read(ctx context.Context, tx txn, query string, args ...any) error {
	l.byID = make(map[string]*listedEvent)

	return tables.QueryEach(ctx, tx.conn, func(row *sql.Rows) error {
		e := &listedEvent{}
		err := row.Scan(&e.id, &e.fingerprint, &e.hadClaim)
		l.byID[e.id] = e
		return err
	}, tx.fill(query), args...)
}

// awaitPublished fails if the handler still has stored messages, which need their claims.
func (c *command) awaitPublished(ctx context.Context) error {
	for deadline := time.Now().Add(publishTimeout); time.Now().Before(deadline); wait.Sleep(ctx, publishTimeout/50) {
		var hasMessages bool
		err := c.db.transact(ctx, func(tx txn) error {
			return tx.scan(ctx, `select exists (select from {schema}idempotency_produced_message p
				join {schema}idempotency_claim c using (subscriber_id, event_id) where `+isChosen+`)`, c.chosenArgs(), &hasMessages)
		})
		if err != nil || !hasMessages {
			return err
		}
	}
	return errors.New("some messages that these events returned aren't published yet; let the handler run until they are")
}

// checkSince fails unless the claims show which events the handler has processed since the given time.
func (c *command) checkSince(ctx context.Context, tx txn, events *eventList) error {
	if len(events.byID) == 0 {
		return errors.New("the handler has processed no events since that time")
	}

	// An earlier replay has given its events new claims.
	var oldest time.Time
	err := tx.scan(ctx, `select to_json(least(
			(select min(claimed_at) from {schema}idempotency_claim where subscriber_id = $1),
			(select min((plan ->> 'since')::timestamptz) from {schema}idempotency_replay where subscriber_id = $1 and state = 'finished'))),
		(select count(*) from {schema}idempotency_claim c where `+isProcessed+` and `+isFinalFailure+`)`,
		[]any{c.subscriberID, c.record.Since}, jsonColumn{&oldest}, &events.finalFailures)

	if err == nil && oldest.After(c.record.Since) {
		return fmt.Errorf("the handler has no claims before %s, so any earlier events can't be traced; "+
			"pass that time to --since to leave their rows as they are, or use --rebuild", oldest.UTC().Format(time.RFC3339Nano))
	}
	return err
}

// listSettled lists the events that a rebuild leaves out, because they're discarded, failed or parked.
func (c *command) listSettled(ctx context.Context, tx txn) ([]string, error) {
	query := `select event_id from {schema}idempotency_claim where subscriber_id = $1 and starts_with(topic, '` + event.DiscardedPrefix + `')
		union select event_id from {schema}idempotency_failure where subscriber_id = $1 and outcome = $2`

	var hasParking bool
	if err := tx.scan(ctx, `select to_regclass('{schema}idempotency_parked') is not null`, nil, &hasParking); err != nil {
		return nil, err
	}
	if hasParking {
		query += ` union select event_id from {schema}idempotency_parked where subscriber_id = $1`
	}
	return texts(ctx, tx, query, c.subscriberID, idempotency.Failed.String())
}

// checkPayloads fails if an operator has corrected one of the events, since the history has the original.
func (c *command) checkPayloads(ctx context.Context, tx txn, events *eventList) error {
	corrected, err := texts(ctx, tx, `select distinct event_id from {schema}idempotency_change
		where subscriber_id = $1 and action = 'correct'`, c.subscriberID)

	var missing []string
	for _, id := range corrected {
		if _, hasPayload := c.payloads[id]; events.byID[id] != nil && !hasPayload {
			missing = append(missing, id)
		}
	}
	if len(missing) > 0 {
		return fmt.Errorf("the events %q were corrected by hand, and the topic has only their original payloads; "+
			"add --payload ID=FILE for each of them", missing)
	}
	return err
}

// search finds the events in the history, with the content that the handler processed. It passes each
// event that isn't in the list to onUnlisted, which may add it.
func (c *command) search(ctx context.Context, events *eventList, onUnlisted func(id string, msg *message.Message)) error {
	bar := newProgress(c.out, "Searching "+c.handler.Topic, len(events.byID))
	defer bar.end()

	for msg, err := range c.messages(ctx) {
		if err != nil {
			return err
		}

		id, err := c.handler.Events.ID(msg)
		if err != nil {
			events.unreadable++
			continue
		}
		if events.byID[id.Stored] == nil && onUnlisted != nil {
			onUnlisted(id.Stored, msg)
		}

		if e := events.byID[id.Stored]; e != nil && !e.isFound && c.hasContent(msg, e) {
			e.isFound = true
			events.inOrder = append(events.inOrder, e)
		}
		bar.set(len(events.inOrder) - events.unclaimed)

		if onUnlisted == nil && len(events.inOrder) == len(events.byID) {
			break
		}
	}

	for _, e := range events.byID {
		if !e.isFound {
			return fmt.Errorf("the topic %s no longer has %d of the %d events, such as %q, or they were changed on their way "+
				"to the handler; see docs/guides/recover.md for other repairs",
				c.handler.Topic, len(events.byID)-len(events.inOrder), len(events.byID), e.id)
		}
	}
	return nil
}

// messages yields the history as the handler's subscriber would deliver it.
func (c *command) messages(ctx context.Context) iter.Seq2[*message.Message, error] {
	return func(yield func(*message.Message, error) bool) {
		for msg, err := range c.handler.History(ctx, c.handler.Topic) {
			if err == nil {
				err = ctx.Err()
			}
			if err != nil {
				yield(nil, fmt.Errorf("read the history of %s: %w", c.handler.Topic, err))
				return
			}

			if msg = c.handler.Receive(msg); msg == nil {
				continue
			}
			wantsMore := c.handler.Events.IsTombstone(msg) || yield(msg, nil)

			// A wrapper around the subscriber may be waiting for this.
			msg.Ack()
			if !wantsMore {
				return
			}
		}
	}
}

// hasContent tells an event from a conflicting one with the same ID.
func (c *command) hasContent(msg *message.Message, e *listedEvent) bool {
	fingerprint, err := c.handler.Events.Fingerprint(msg)

	var first event.Record
	first.Key, first.Fingerprint = event.Key{SubscriberID: c.subscriberID, EventID: e.id}, e.fingerprint
	return err == nil && c.handler.Events.CheckConflict(msg, fingerprint, &first) == nil
}
