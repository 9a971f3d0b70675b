/*
 * This file models the parking package, with two instances and three events that share an ordering
 * key. Both instances can consume the partition at the same time, as they might after a rebalance.
 * They can also retry the same parked event at the same time, as they might after a "lease" (one
 * instance's temporary right to retry the event) expires.
 *
 * An instance can retry a parked event at any moment, as it might after a restart. Each instance
 * works on only one event at a time, so retries and new messages have to take turns.
 *
 * During a run, handlers can fail, a retry can fail to publish its messages, instances can crash,
 * the broker can redeliver, and an operator can discard events.
 *
 * With up to three faults, the parking run verifies that every event is either discarded or applied
 * exactly once and in order, and that nothing is left parked. The parking-full run verifies the
 * same properties when there's only room to park two events.
 *
 * Mutations, each with the rule that it breaks:
 *
 *   NO_GATE                 Park an event if another event with the same ordering key is already
 *                           parked.
 *   GATE_BEFORE_CLAIM       Check for parked events after inserting the claim, because an event may
 *                           get parked while the insert is blocked.
 *   ACK_BEFORE_PARKING      Ack only after the parked event's row has committed.
 *   ROW_NOT_DURABLE         Make sure a parked event survives a database crash.
 *   PARKED_WITHOUT_WAITING  Before parking an event, wait for any other delivery of it to finish.
 *   PARKED_DESPITE_CLAIM    Don't park an event that another delivery has processed.
 *   COPY_GOES_LAST          Keep a parked event's place in line when it's redelivered.
 *   WRITERS_AT_ONCE         Serialize writes to parked events, or an event can end up waiting
 *                           behind a row that was just deleted.
 *   ANY_ROW_IS_NEXT         Retry only the first parked event for each ordering key.
 *   LEASE_AS_CLAIM          Claim the event on every retry, because the retry's lease can expire.
 *   DELETED_BEFORE_COMMIT   Delete a parked event only after it has been processed.
 *   ROW_ID_REUSED           Never reuse a row ID, or a slow instance could delete the wrong row.
 *   DISCARD_WITHOUT_CLAIM   Insert a claim when an event is discarded.
 *   DELETED_BEFORE_PUBLISH  Keep an event parked until the messages returned by its retry have been
 *                           published.
 *   TURN_KEPT_WHILE_FULL    When parking is full, a message that's waiting to be parked mustn't
 *                           block retries of parked events, since those retries free up space.
 *
 * This model doesn't cover the retry schedule, or events that the middleware rejects without
 * running the handler.
 *
 * The model also assumes that the check for parked events sees every commit, which isn't always
 * true on PostgreSQL at Repeatable Read and above. Suppose two instances receive the same event,
 * and the first parks it just after the second has taken its transaction snapshot. The second
 * instance may not see the parked copy, and goes on to process the event. Later events with the
 * same ordering key then have to wait until the leftover copy is retried.
 *
 * Payload corrections aren't modeled. In a real service, an operator might correct a parked event
 * just after a retry has read the old payload. To catch this, the retry checks the parked row again
 * once it has claimed the event, and starts over if the payload has changed.
 *
 * In the code below, each instance has a consumer, which reads from the broker, and a worker, which
 * reads from the table.
 *
 * README.md explains how to run the model checker, and what none of the models prove.
 */

#define EVENTS 3

#ifdef TURN_KEPT_WHILE_FULL
#define ROOM 2
#endif

#ifndef ROOM
#define ROOM 3		/* rows in the table */
#endif

#ifndef FAULTS
#define FAULTS 3	/* failed attempts, crashes and discards in one run */
#endif

byte faults = FAULTS;
#define FAULT	faults > 0 -> faults--

/* The broker delivers from this event on. A late ack moves it back. */
byte offset;

/* The database. */
mtype = { none, processed, discarded };
mtype claim[EVENTS] = none;
bit locked[EVENTS];	/* an open transaction has inserted the claim */
byte row[EVENTS];	/* the ID of the event's row, or 0 */
byte last_id;
bit behind[EVENTS];	/* the row waits until the one before it is deleted */
bit is_writing;		/* writers of the table take turns */
bit unpublished[EVENTS];	/* a retry has committed, and its messages are only stored */

/* The consumer of each instance has its turn. */
bit has_turn[2];
#define turn	has_turn[_pid % 2]

/* Only the assertions use these. */
bit given_up[EVENTS];	/* a person has discarded the event */
byte next_effect;	/* no earlier event may take effect */

#define is_closed	(row[0] || row[1] || row[2])
#define is_before(a, b)	(row[a] && row[a] < row[b])
#define is_settled(e)	(claim[e] == processed && !unpublished[e] || given_up[e])
#define has_room(e)	(row[e] || (row[0] > 0) + (row[1] > 0) + (row[2] > 0) < ROOM)
#define has_earlier(e)	(is_before(0, e) || is_before(1, e) || is_before(2, e))
#ifdef ANY_ROW_IS_NEXT
#define is_first(e)	row[e]
#else
#define is_first(e)	(row[e] && !behind[e])
#endif

inline commit(e)
{
	assert(e >= next_effect);	/* nothing is doubled or late */
	assert((e < 1 || is_settled(0)) && (e < 2 || is_settled(1)));	/* nothing overtakes */
	assert(!given_up[e]);
	claim[e] = processed; locked[e] = 0; next_effect = e + 1
}

inline insert(e)
{
#ifdef ROW_ID_REUSED
	last_id = (is_closed -> last_id : 0);
#endif
	if
#ifndef COPY_GOES_LAST
	:: row[e]
#endif
	:: else -> last_id++; row[e] = last_id; behind[e] = is_behind
	fi
}

inline wake() { behind[0] = has_earlier(0); behind[1] = has_earlier(1); behind[2] = has_earlier(2) }

inline delete(id)
{
	if
	:: row[0] == id -> row[0] = 0
	:: row[1] == id -> row[1] = 0
	:: row[2] == id -> row[2] = 0
	:: else
	fi;
	wake()
}

active [2] proctype Consumer()
{
	byte e;
	bit is_behind;
end_idle:
	atomic { offset < EVENTS -> e = offset };
deliver:
#ifdef GATE_BEFORE_CLAIM
	is_behind = is_closed;
#endif
	turn = 1;
	atomic {
		!locked[e] ->
		if
		:: claim[e] != none -> turn = 0; goto ack
		:: else -> locked[e] = 1
		fi
	};
#if !defined(GATE_BEFORE_CLAIM) && !defined(NO_GATE)
	is_behind = is_closed;
#endif

	/* The handler commits, or the transaction is rolled back. */
	atomic {
		if
		:: !is_behind -> commit(e); assert(!row[e]); turn = 0; goto ack	/* no key is closed behind a processed event */
		:: !is_behind && FAULT; locked[e] = 0
		:: is_behind -> locked[e] = 0; is_behind = 0
		fi;
#ifndef TURN_KEPT_WHILE_FULL
		turn = 0
#endif
	};
#ifdef ACK_BEFORE_PARKING
	offset = e + 1;
#endif

	/* A second transaction parks the event. It inserts the claim to wait for other deliveries, and deletes it again. */
	atomic {
		if
		:: FAULT; goto crash
#ifdef PARKED_WITHOUT_WAITING
		:: !is_writing && claim[e] == none
#else
		:: !is_writing && !locked[e] && claim[e] == none && has_room(e) -> locked[e] = 1
#endif
#ifdef PARKED_DESPITE_CLAIM
		:: !is_writing && claim[e] != none
#else
		:: claim[e] != none -> goto deliver
#endif
		fi;
#ifndef WRITERS_AT_ONCE
		is_writing = 1;
#endif
		is_behind = is_closed
	};
	atomic { assert(claim[e] == none); insert(e); is_behind = 0; is_writing = 0; locked[e] = 0; turn = 0 };
ack:
	atomic {
		if
		:: offset = e + 1
		:: FAULT; goto crash
		fi;
		e++;
		if
		:: e < EVENTS -> goto deliver
		:: else
		fi
	};
crash:
	atomic { e = 0; turn = 0; goto end_idle }
}

active [2] proctype Worker()
{
	byte e, id;
end_idle:
	atomic {
		if
		:: is_first(0) -> e = 0
		:: is_first(1) -> e = 1
		:: is_first(2) -> e = 2
		fi;
		id = row[e]
	};
#ifdef DELETED_BEFORE_COMMIT
	atomic { delete(id) };
#endif

	/* Others cannot tell a failure or a crash from a worker that has not begun, so the transaction is one step. */
	atomic {
		!turn ->
		if
#ifdef LEASE_AS_CLAIM
		:: commit(e)
#else
		:: !locked[e] && claim[e] == none -> commit(e); unpublished[e] = 1
#endif
		:: claim[e] != none
		:: FAULT; goto done
		fi
	};

	/* The router publishes the stored messages once. If that fails, the row waits for another retry. */
	atomic {
		if
		:: unpublished[e] = 0
#ifdef DELETED_BEFORE_PUBLISH
		:: FAULT
#else
		:: FAULT; goto done
#endif
		fi
	};
	atomic {
		if
		:: !is_writing -> delete(id)
		:: FAULT
		fi;
done:		e = 0; id = 0; goto end_idle
	}
}

inline discard(e)
{
	row[e] && !locked[e] && !is_writing && FAULT; row[e] = 0; wake(); given_up[e] = 1;
#ifndef DISCARD_WITHOUT_CLAIM
	claim[e] = (claim[e] == none -> discarded : claim[e])
#endif
}

/* A person may discard any row at any time. */
active proctype World()
{
end_world:
	do
	:: d_step { discard(0) }
	:: d_step { discard(1) }
	:: d_step { discard(2) }
#ifdef ROW_NOT_DURABLE
	:: d_step { is_closed && FAULT; delete(last_id) }
#endif
	od
}

/* In the end, no event is lost and the table is empty. */
active proctype End()
{
	timeout ->
	assert(is_settled(0) && is_settled(1) && is_settled(2) && !is_closed)
}
