package parkedevents

// insertParked takes [nameTx.insertArgs]. Adding or moving a parameter changes the numbers that
// [countOnPostgreSQL] refers to.
const insertParked = `insert into {schema}idempotency_parked (name, line, place, line_events, line_bytes, bytes, event_hash, content_hash,
				state, error_group, joined, attempts, failures, despite_claim, parked_at, failed_at, due_at,
				subscriber_id, event_id, error, fingerprint, topic, event_key, uuid, context, metadata, payload)
			values (?, nullif(?, ''), ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, {now}, {now}, {now} + ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)`

// countOnPostgreSQL is a prefix for [Statements.insert] that adds the event to the totals of its
// queue and name. It shares the insert's 25 arguments, in which $1 is the name and $6 the event's
// size.
//
// $26 is the ID of the head to update. It may match no row: [nameTx.insertEvent] passes 0 when
// there's no head or the head's totals are already saved, and then only the name's totals change.
const countOnPostgreSQL = `with of_line as (
		update {schema}idempotency_parked set line_events = line_events + 1, line_bytes = line_bytes + $6 where id = $26
	), of_name as (
		update {schema}idempotency_parked_name set events = events + 1, bytes = bytes + $6 where name = $1
	) `

// insertArgs returns the arguments for [Statements.insert]. [countOnPostgreSQL] depends on their
// number and order. queueTotal is zero for an event that waits behind another, since only a head
// carries totals.
func (tx nameTx) insertArgs(event incomingEvent, queueTotal usage) []any {
	return []any{
		event.Name,
		event.queueHash,
		tx.revision, // place
		queueTotal.events,
		queueTotal.bytes,
		event.size.bytes,
		event.eventHash,
		event.contentHash,
		string(event.State),
		event.group,
		tx.revision, // joined
		event.Attempts,
		event.Failures,
		event.DespiteClaim,
		event.Delay.Microseconds(),
		event.SubscriberID,
		event.EventID,
		blob(event.Error),
		blob(event.Fingerprint),
		blob(event.Topic),
		blob(event.Key),
		blob(event.Message.UUID),
		blob(event.Context),
		event.metadata,
		blob(event.Message.Payload),
	}
}
