/*
 * Package parking, for the model checker spin. README.md says what is checked, and what is left out.
 * check.sh runs it as it is, and with each of the changes in #ifdef, which must all be refuted.
 *
 * Three events have one key. Each of two instances has a consumer, which reads from the broker, and a worker, which reads from the table.
 * Both consumers may have the partition at once, as after a rebalance. Both workers may have a row at once, as after its lease has expired.
 * The consumer and the worker of an instance share a capacity of one attempt. A worker may take a row before it is due, as after a start.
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
