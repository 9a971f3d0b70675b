/*
 * This file models AddOrderedBatchHandler. Two instances each receive the same four messages, all
 * with one ordering key, and the third message reuses the first one's event ID. A batch can claim
 * its events while the previous batch is committing. Batches can fail, a COMMIT can be rejected or
 * get no response, and instances can crash.
 *
 * An event is "settled" once it has been committed, parked or dead-lettered. A duplicate has
 * nothing to commit, so it counts as settled once all the events before it are. With up to three
 * faults, Spin verifies that events are settled in order and that none is lost or applied twice.
 *
 * In the ordered run, the second message may fail on every attempt, and the third may have content
 * that conflicts with the first. In either case, the message is dead-lettered. In the
 * ordered-parked run, any event can be parked, and Spin verifies that later events aren't applied
 * until the parked one has been retried.
 *
 * Mutations, each with the rule that it breaks:
 *
 *   PARTS_IN_ANY_ORDER       Start a batch, or part of one, only when the preceding event is
 *                            settled or committing.
 *   GAP_IN_BATCH             When removing an event from a batch, also remove later events with the
 *                            same ordering key.
 *   SETTLED_AFTER_CLAIM      Claim an event only when the preceding event is settled or committing,
 *                            because the check for parked events runs as part of the claim.
 *   NO_WAIT_FOR_COMMIT       If a batch claims its events during the previous batch's COMMIT, wait
 *                            for the result of that COMMIT.
 *   UNANSWERED_LETS_NEXT_GO  Roll back a waiting batch if the previous batch's COMMIT gets no
 *                            response.
 *   ANY_SETTLEMENT_WILL_DO   Continue a waiting batch only if the COMMIT it waited for succeeded,
 *                            because the earlier events may otherwise have been parked.
 *   DUPLICATE_SETTLES_EARLY  Don't move past a duplicate until the events before it are settled.
 *   COPY_SETTLES_EARLY       If a batch contains two copies of an event, settle the later copy only
 *                            when the batch commits.
 *   CONFLICT_RIDES_ALONG     Hold back the events behind a conflicting message until that message
 *                            is acked.
 *   ALONE_OUT_OF_TURN        Don't fail an event until the preceding one is settled.
 *   NACK_SETTLES             Keep holding back later events after an event is nacked.
 *
 * This model doesn't cover multiple ordering keys, or how a subscriber reads ahead and redelivers.
 * It also doesn't prove that every execution terminates.
 *
 * An instance may try any run of its messages at any time, so the model covers each way to gather
 * or split a batch. In the code below, a set of messages is a byte with a bit for each, and an
 * event has the bit of its first message.
 *
 * README.md explains how to run the model checker, and what none of the models prove.
 */

#ifndef FAULTS
#define FAULTS 3	/* failed attempts, failed or unanswered commits, and crashes, in one run */
#endif

byte faults = FAULTS;
#define FAULT	faults > 0 -> faults--

#define ALL	15
#define COPY	4
#define first(set)	((set) & -(set))
#define before(set)	(first(set) >> 1)
#define events(set)	((set) & ~COPY | ((set) & COPY) >> 2)
#define has(set, some)	(((set) & (some)) == (some))

/* Without parking, the handler may always fail for the second message, and the third may have other content. */
byte bad, conflict;

/* The broker. */
byte acked, dead;

/* The database has committed claims with their effects, parked events, and the claims of open transactions. */
byte claims, rows, locked;

/* These messages need nothing more. A parked one lets later events be parked, but not take effect. */
#define with_copy(set)	((set) | ((set) & 1) << 2 & ~conflict)
#define finished	(with_copy(claims) | dead)
#define stored	(finished | with_copy(rows))

inline commit(some)
{
	assert(!(claims & some));	/* no event has a second effect */
	claims = claims | some;
	assert((!(some & 2) || has(finished, 1)) && (!(some & 8) || has(finished, 7)))	/* nothing overtakes */
}

inline settle(some) { settled = settled | some; acked = acked | some }

#define is_idle(set)	!((set) & (settled | open | sent))
#define is_next(set)	has(settled, before(set))
#define is_free(set)	!(events(set) & locked)

#if defined(PARTS_IN_ANY_ORDER) || defined(SETTLED_AFTER_CLAIM)
#define may_enter(set)	true
#else
#define may_enter(set)	has(settled | sent, before(set))
#endif

#ifdef CONFLICT_RIDES_ALONG
#define stays_out	0
#else
#define stays_out	conflict
#endif

/* A batch claims its new events and looks for parked ones. Duplicates and copies ride along. */
inline claim(set)
{
	d_step {
		!open && is_idle(set) && may_enter(set) && !(set & stays_out) && is_free(set) && (events(set) & ~claims) && !rows ->
		open = set; open_claims = events(set) & ~claims; locked = locked | open_claims;
		is_waiting = (sent & before(set)) > 0;
#ifdef COPY_SETTLES_EARLY
		settled = settled | (set & 1 -> set & COPY : 0)
#endif
	}
}

inline roll_back() { locked = locked & ~open_claims; open = 0; open_claims = 0; is_waiting = 0 }

#if defined(SETTLED_AFTER_CLAIM)
#define may_handle	(!is_waiting && is_next(open))
#elif defined(ANY_SETTLEMENT_WILL_DO)
#define may_handle	is_next(open)
#else
#define may_handle	!is_waiting
#endif

/* The COMMIT has not succeeded for sure, so the batch that waits for it rolls back. */
inline give_up()
{
	sent = 0;
	if
#ifndef ANY_SETTLEMENT_WILL_DO
	:: is_waiting -> roll_back()
#endif
	:: else
	fi
}

#ifdef ALONE_OUT_OF_TURN
#define may_fail(m)	true
#else
#define may_fail(m)	is_next(m)
#endif

#ifdef DUPLICATE_SETTLES_EARLY
#define may_skip(m)	true
#else
#define may_skip(m)	is_next(m)
#endif

inline put_away(m)
{
	assert(has(stored, m - 1));	/* no event is parked or becomes a dead letter before an earlier one is settled */
#ifdef PARKING
	rows = rows | events(m);
#else
	dead = dead | m;
#endif
	settle(m)
}

#define is_new(m)	(!(with_copy(claims) & m))
#define must_fail(m)	(rows || m & (bad | conflict))

/* An ordinary attempt is one step here, because protocol.pml and parking.pml check its parts. A nack changes nothing. */
inline alone(m)
{
	if
	:: d_step { is_idle(m) && !is_new(m) && may_skip(m) -> settle(m) }
	:: d_step { is_idle(m) && is_new(m) && is_free(m) && is_next(m) && !must_fail(m) -> commit(events(m)); settle(m) }
	:: d_step { is_idle(m) && is_new(m) && is_free(m) && may_fail(m) && must_fail(m) -> put_away(m) }
#ifdef PARKING
	:: d_step { is_idle(m) && is_new(m) && is_free(m) && may_fail(m) && FAULT; put_away(m) }
#endif
#ifdef NACK_SETTLES
	:: d_step { is_idle(m) && is_next(m) && FAULT; settled = settled | m }
#endif
	fi
}

proctype Instance()
{
	byte settled;
	byte open, open_claims;	/* the batch that has claimed */
	byte sent, sent_claims;	/* the batch that waits for the answer to COMMIT, and the claims that the server still holds */
	bit is_waiting;		/* the open batch follows the one that commits */
end_idle:
	do
	:: alone(1) :: alone(2) :: alone(4) :: alone(8)
	:: claim(1) :: claim(3) :: claim(7) :: claim(15) :: claim(2) :: claim(6) :: claim(14) :: claim(12) :: claim(8)
#ifdef GAP_IN_BATCH
	:: claim(9)
#endif

	/* The handler runs, and COMMIT is sent. A batch may fail at any time. */
	:: d_step { open -> roll_back() }
	:: d_step {
		open && may_handle && !(open & bad) && !sent && !sent_claims ->
		sent = open; sent_claims = open_claims; open = 0; open_claims = 0; is_waiting = 0
	}
#ifdef NO_WAIT_FOR_COMMIT
	:: d_step { is_waiting && !(open & bad) -> commit(open_claims); settle(open); roll_back() }
#endif

	/* The server commits or refuses. It may do so after the instance has given up or crashed. */
	:: d_step { sent_claims -> commit(sent_claims); locked = locked & ~sent_claims; sent_claims = 0 }
	:: d_step { sent_claims && FAULT; locked = locked & ~sent_claims; sent_claims = 0; give_up() }

	/* The answer arrives, or is lost. */
	:: d_step { sent && !sent_claims -> settle(sent); sent = 0; is_waiting = 0 }
	:: d_step {
		sent && FAULT;
#ifdef UNANSWERED_LETS_NEXT_GO
		is_waiting = 0;
#endif
		give_up()
	}

	/* After a crash, the broker delivers what is not acked, or all if the acks were lost. */
	:: d_step { FAULT; roll_back(); sent = 0; settled = acked }
	:: d_step { FAULT; roll_back(); sent = 0; settled = 0 }
	od
}

#ifdef PARKING
active proctype Retry()
{
end_idle:
	do
	:: d_step { first(rows) & ~claims & ~locked -> commit(first(rows)) }
	:: d_step { first(rows) & claims -> rows = rows & ~first(rows) }
	od
}
#endif

init
{
	atomic {
#ifndef PARKING
		if :: bad = 2 :: skip fi;
		if :: conflict = COPY :: skip fi;
#endif
		run Instance(); run Instance()
	};

	/* In the end, nothing is lost or parked. */
	timeout ->
	assert(acked == ALL && finished == ALL && !rows && !locked)
}
