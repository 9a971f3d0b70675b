/*
 * This file models AddBatchHandler. Two instances each pick a batch from the same three events, so
 * the batches can overlap. One of the events is bad and fails every transaction it's part of. In
 * addition, claims can fail, a COMMIT can be rejected or get no response, and instances can crash.
 *
 * When a batch fails, it's split in half repeatedly until only one event could have caused the
 * failure. This last "suspect" runs on its own, and the remaining events are then retried together.
 *
 * With up to three faults, the batches run verifies that every good event is applied exactly once,
 * only the bad event is dead-lettered, and batches never deadlock.
 *
 * Mutations, each with the rule that it breaks:
 *
 *   ONLY_FIRST_CLAIMED        Claim every event in the batch.
 *   CLAIMS_UNSORTED           Claim events in ID order, or two batches can deadlock.
 *   DUPLICATE_ACKS_ALL        If a batch contains duplicates, ack only the duplicates and start
 *                             over with the rest.
 *   BATCH_UNKNOWN_AS_SUCCESS  Don't assume that a batch committed if its COMMIT got no response.
 *   ALONE_WITHOUT_CLAIM       Claim an event again before running it on its own, because its batch
 *                             may have committed.
 *   BATCH_FAILURE_COUNTS      Dead-letter an event only if it fails on its own.
 *   PART_WITHOUT_CLAIM        After splitting a failed batch, claim the events in each part again.
 *   PART_ACKS_ALL             When part of a split batch commits, ack only the events in that part.
 *   LAST_SUSPECT_IS_BAD       Give the last suspect its own attempt, because the batch may have
 *                             failed for another reason.
 *
 * This model doesn't cover parking, the comparison of a duplicate's content with the original's, or
 * an instance starting its next batch while the previous one is still committing.
 *
 * In the code below, a set of events is a byte with a bit for each.
 *
 * README.md explains how to run the model checker, and what none of the models prove.
 */

#ifndef FAULTS
#define FAULTS 3	/* failed claims, failed or unanswered commits, and crashes, in one run */
#endif

byte faults = FAULTS;
#define FAULT	faults > 0 -> faults--

#define ALL	7
#define BAD	2	/* the handler fails if it gets this event */
#define first(events)	((events) & 1 -> 1 : ((events) & 2 -> 2 : 4))
#define last(events)	((events) & 4 -> 4 : ((events) & 2 -> 2 : 1))

/* The broker. */
byte owed = ALL, dead;

/* The database: what is committed, and the claims that the transaction of each instance holds. */
byte claims, effects, held[2];

inline commit()
{
	assert(!(effects & events));	/* no event has a second effect */
	effects = effects | events;
	claims = claims | held[me]
}

inline ack(some)
{
	assert((effects & some) == some);	/* no event is acked without its effect */
	owed = owed & ~some;
	mine = mine & ~some
}

inline take(e)
{
	if
	:: owed & e -> mine = mine | e
	:: skip
	fi
}

#ifdef CLAIMS_UNSORTED
#define next	(me -> last(open) : first(open))
#else
#define next	first(open)
#endif

active [2] proctype Instance()
{
	byte me = _pid;
	byte mine;	/* delivered, and not yet settled */
	byte events;	/* those of the transaction */
	byte open;	/* those of them that are not yet claimed */
	byte suspects;	/* one of these may have failed the batch */
	bit is_alone;	/* the transaction is the ordinary attempt of one event */
end_idle:
	atomic { owed -> take(1); take(2); take(4) };

	/* A transaction begins, after the one before it has ended. */
begin:
	atomic {
		held[me] = 0;
		suspects = suspects & mine;	/* if a half has committed, the other half is left */
		is_alone = (suspects == first(suspects));
		if
		:: !mine -> events = 0; open = 0; goto end_idle
		:: mine && FAULT; mine = 0; goto begin	/* a crash */
		:: mine && !suspects -> events = mine
		:: suspects -> events = first(suspects)
		:: suspects == ALL -> events = ALL - last(ALL)	/* half of three is one or two */
		:: suspects -> events = first(mine); is_alone = 1	/* the event has been in too many failed transactions */
		fi;
		open = events;
#ifdef ONLY_FIRST_CLAIMED
		open = first(events);
#endif
#ifdef PART_WITHOUT_CLAIM
		open = (suspects && !is_alone -> 0 : open);
#endif
#ifdef ALONE_WITHOUT_CLAIM
		open = (is_alone -> 0 : open);
#endif
	};

	/* Each claim waits for the other instance. After a duplicate, the transaction rolls back. */
	do
	:: atomic { open && !(held[1 - me] & next) && !(claims & next) -> held[me] = held[me] | next; open = open & ~next }
	:: atomic { open && (claims & next) -> held[me] = 0; open = 0; goto duplicates }
	:: atomic { open && FAULT; goto failed }
	:: !open -> break
	od;

	/* The handler and COMMIT. */
	atomic {
		if
#if defined(BATCH_FAILURE_COUNTS)
		:: events & BAD ->
#elif defined(LAST_SUSPECT_IS_BAD)
		:: (events & BAD) && !is_alone -> goto failed
		:: is_alone ->
#else
		:: (events & BAD) && !is_alone -> goto failed
		:: (events & BAD) && is_alone ->
#endif
			assert(events == BAD);	/* a bad event takes no others with it */
			dead = events; owed = owed & ~events; mine = mine & ~events
		:: !(events & BAD) -> commit();
#ifdef PART_ACKS_ALL
			events = mine;
#endif
			ack(events)
		:: !(events & BAD) && FAULT;
			if
			:: commit()	/* only the answer is lost */
			:: skip
			fi;
#ifdef BATCH_UNKNOWN_AS_SUCCESS
			ack(events);
#endif
			goto failed
		fi;
		held[me] = 0;
		goto begin
	};

	/* One query reads the records. The other events begin again. */
duplicates:
	atomic {
#ifndef DUPLICATE_ACKS_ALL
		events = events & claims;
#endif
		ack(events);
		goto begin
	};

failed:
	atomic { held[me] = 0; suspects = events; goto begin }
}

/* In the end, nobody waits for a claim, and each event is settled. */
active proctype End()
{
	timeout ->
	assert(!held[0] && !held[1] && !owed && effects == ALL - BAD && dead == BAD)
}
