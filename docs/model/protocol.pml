/*
 * This file models two consumers reading from one broker. Each consumer takes these steps, and
 * anything else in the model can happen in between:
 *
 *   1. The consumer claims the event by inserting a row with a unique key. If another transaction
 *      has an uncommitted claim on the same event, the insert waits.
 *   2. The handler makes a write (the event's "effect") and returns a message, which is stored in
 *      the same transaction.
 *   3. The consumer sends COMMIT, and the response arrives some time later.
 *   4. The router publishes the returned message and acks the event.
 *
 * If the database or publisher fails, the consumer either holds the incoming message (leaves it
 * unacked) and retries, or hands it back to the broker. If the handler fails, the event is retried
 * or sent to the dead-letter queue. When a duplicate arrives, the consumer publishes any message
 * that's still stored for that event.
 *
 * Meanwhile, any of the following can happen:
 *
 *   - A consumer crashes, and the database ends its transaction some time later.
 *   - The broker delivers a message to both consumers at once, redelivers it after the ack, or
 *     stops redelivering an event that has been processed.
 *   - Stored messages are deleted after the ack, and old claims are purged.
 *   - A background job publishes "leftover" messages (returned messages that are still stored) and
 *     then deletes them. The job can crash between those two steps.
 *
 * Spin checks three configurations. A "fault" is a crash, an error, a lost request or a lost
 * response.
 *
 *   one-event   An event, a duplicate, and a message with the same ID but different content, with
 *               two faults and one redelivery after the ack.
 *   two-events  Two different events, with two faults and no redelivery after the ack.
 *   cycles      The messages of one-event, with one fault and no redelivery after the ack.
 *
 * On two cores, Spin explored about 9.4, 8.9 and 1.8 million states for these runs, in 23, 27 and 7
 * seconds.
 *
 * Verified properties, and when each is checked:
 *
 *   - An event is applied at most once, even after its claim has been purged (at every commit).
 *   - A claim and its effect always commit together (at every commit).
 *   - An event is acked only after it has been applied and its returned message has been published
 *     (at every ack).
 *   - A message is never acked as a duplicate if its content differs from the original (at every
 *     ack).
 *   - A healthy message is never dead-lettered (whenever a message is dead-lettered).
 *   - Nothing is published from an attempt that rolled back (at every publish).
 *   - A returned message keeps its UUID (at every publish).
 *   - A redelivery after the ack doesn't publish anything (at every publish).
 *   - No event is lost, and every applied event has its message published (in the final state).
 *   - Every execution terminates (in the cycles run).
 *
 * Each mutation breaks one rule of the protocol, and Spin needs no more than one fault to expose
 * it.
 *
 * Mutations, each with the rule that it breaks:
 *
 *   PUBLISH_BEFORE_COMMIT    Publish only after the commit.
 *   ACK_BEFORE_COMMIT        Ack only after the commit (unlike InstantAck).
 *   ACK_ON_ERROR             Don't ack a failed attempt.
 *   COMMIT_ON_ERROR          Roll back if the handler fails.
 *   CHECK_THEN_INSERT        Rely on a unique key for the claim, rather than checking for a row and
 *                            then inserting one.
 *   CLAIM_APART              Insert the claim in the same transaction as the handler's writes.
 *   IN_FLIGHT_AS_DUPLICATE   Don't treat a message as a duplicate while another consumer's claim on
 *                            the event is still uncommitted.
 *   ERROR_AS_DUPLICATE       Don't mistake a database error during the claim for a duplicate.
 *   NO_FINGERPRINT           Compare a duplicate's content with the original's.
 *   UNKNOWN_AS_SUCCESS       Don't assume that a COMMIT with no response succeeded.
 *   ROLLBACK_AS_SUCCESS      Check whether the database responded to COMMIT by rolling back.
 *   OUTAGE_AS_ERROR          Don't report a database outage as a handler error, which would
 *                            dead-letter a healthy message.
 *   NO_HOLD                  Hold the message during an outage, because some brokers drop a message
 *                            after 20 deliveries.
 *   NOTHING_STORED           Store the messages that a handler returns.
 *   STORED_APART             Store returned messages in the same transaction as the claim.
 *   NEW_UUID                 Keep a stored message's UUID when republishing it.
 *   NO_LEFTOVERS             Publish leftover stored messages even if the broker never redelivers
 *                            their event.
 *   LEFTOVERS_WHILE_BUSY     Publish leftover messages even when the consumers are idle.
 *   LEFTOVERS_REMOVED_EARLY  Delete a leftover message only after it has been published
 *                            successfully.
 *   REMOVED_BEFORE_PUBLISH   Keep stored messages until they're published and the event is acked.
 *   REMOVED_ON_NACK          Keep stored messages after a nack.
 *   NOT_REMOVED              Delete stored messages after the ack.
 *   NO_ACKED_CHECK           Remember that an event was acked until its stored messages have been
 *                            deleted.
 *   PURGED_EARLY             Keep claims for at least the replay horizon (the age of the oldest
 *                            event a consumer accepts).
 *   PURGED_UNACKED           Don't purge a claim while its event still has stored messages.
 *   NO_HORIZON               Reject unclaimed events that are older than the replay horizon.
 *   HORIZON_BEFORE_CLAIM     Check an event's age after claiming it, because the claim may block
 *                            for a long time.
 *
 * Other middleware isn't modeled, so a failed publish never leads to an ack. In a real service,
 * dead-letter middleware can ack an event after publishing has failed. The unpublished messages
 * then stay in the database.
 *
 * SCENARIO selects the messages: 1 for those of one-event, and 2 for those of two-events.
 *
 * README.md explains how to run the model checker, and what none of the models prove.
 */

#if defined(NO_LEFTOVERS) || defined(LEFTOVERS_WHILE_BUSY)
#define SCENARIO 2	/* where the broker gives up on events */
#endif
#ifndef SCENARIO
#define SCENARIO 1
#endif
#ifndef FAULTS
#define FAULTS 2	/* crashes, errors and lost answers in one run */
#endif
#ifndef REPLAYS
#define REPLAYS 1	/* deliveries of what has been acked, in one run */
#endif

#if SCENARIO == 1
#define event_of(m)	1
#define content_of(m)	(m == 2)
#define is_over(e)	(message[0] != owed && message[1] != owed && message[2] != owed)
#else
#define event_of(m)	(m + 1)
#define content_of(m)	0
#define is_over(e)	(message[e - 1] != owed)
#endif

#define MESSAGES	3
#define EVENTS		2	/* numbered from 1 */
#define CONSUMERS	2
#define SESSIONS	4	/* one for each consumer, and two that consumers have lost */

byte faults = FAULTS;
byte replays = REPLAYS;
#define FAULT	faults > 0 -> faults--

/* The broker. The dead-letter queue has what was refused, and what its handler failed on. */
mtype = { none, owed, acked, refused, failed, dropped };
mtype message[MESSAGES] = none;
byte published[EVENTS + 1];	/* the UUID of what the event produced, 0 before it is published */

/* The database: what is committed, by event. */
bit claimed[EVENTS + 1];	/* the claim is there, */
bit fingerprint[EVENTS + 1];	/* with the content that was processed */
byte stored[EVENTS + 1];	/* the UUID of the stored produced message, 0 if there is none */
byte effects[EVENTS + 1];	/* business effects: the handler's writes */

/* The database: open transactions, one for each session. */
typedef Tx {
	byte event;	/* whose claim it holds, 0 if it is not open */
	bit content;	/* what it wrote: the fingerprint, */
	byte uuid;	/* the produced message, */
	bit effect;	/* the business effect */
	bit sent	/* COMMIT is on its way */
};
Tx tx[SESSIONS];

/* Time: the event is older than the replay horizon. */
bit old[EVENTS + 1];

/* The processes. */
bit busy[CONSUMERS];
bit crash[CONSUMERS];
bit recovered[EVENTS + 1];	/* Recovery has published the stored message and not yet deleted it. */
bit remove[CONSUMERS * (EVENTS + 1)];
#define to_remove(c, e)	remove[c * (EVENTS + 1) + e]	/* a message of e was acked in c, and its stored messages are to be removed */

/* What only the checks look at. */
byte made[EVENTS + 1];		/* produced messages that handlers have made */
bit processed[EVENTS + 1];	/* the content that had the effect */
bit removed[EVENTS + 1];	/* the stored messages were removed after an ack */

#define held(e)	(tx[0].event == e || tx[1].event == e || tx[2].event == e || tx[3].event == e)

inline clear(s)
{
	d_step { tx[s].event = 0; tx[s].content = 0; tx[s].uuid = 0; tx[s].effect = 0; tx[s].sent = 0 }
}

/* commit makes what a transaction wrote visible, at once. */
inline commit(s)
{
	d_step {
		claimed[tx[s].event] = 1;
		fingerprint[tx[s].event] = tx[s].content;
		if
		:: tx[s].effect -> effects[tx[s].event]++; processed[tx[s].event] = tx[s].content
		:: else
		fi;
#ifndef NOTHING_STORED
		if
		:: tx[s].uuid -> stored[tx[s].event] = tx[s].uuid
		:: else
		fi;
#endif
		assert(effects[tx[s].event] <= 1);
		assert(claimed[tx[s].event] == effects[tx[s].event])
	};
	clear(s)
}

/* lose takes the session away from a consumer. The server ends its transaction, some time later: see World. */
inline lose(s)
{
	d_step {
		if
		:: tx[s].event && tx[2].event == 0 ->
			tx[2].event = tx[s].event; tx[2].content = tx[s].content; tx[2].uuid = tx[s].uuid;
			tx[2].effect = tx[s].effect; tx[2].sent = tx[s].sent
		:: tx[s].event && tx[2].event != 0 ->
			assert(tx[3].event == 0);	/* or there are too few sessions */
			tx[3].event = tx[s].event; tx[3].content = tx[s].content; tx[3].uuid = tx[s].uuid;
			tx[3].effect = tx[s].effect; tx[3].sent = tx[s].sent
		:: else
		fi
	};
	clear(s)
}

inline publish(e, u)
{
	d_step {
		assert(effects[e] == 1);				/* nothing of an attempt that was rolled back */
		assert(published[e] == 0 || published[e] == u);		/* one UUID */
		assert(!late);						/* nothing for a late duplicate */
		published[e] = u
	}
}

proctype Consumer(byte me)
{
	byte m, e, u;	/* the message, its event, the UUID of what is to be published */
	bit late;	/* what the event produced was acked by this process, or removed, before this delivery claimed */
#ifdef HORIZON_BEFORE_CLAIM
	bit young;
#endif

	/* A delivery. Two consumers may have the same message, as in a rebalance. */
end_idle:
	atomic {
		if
		:: message[0] == owed -> m = 0
		:: message[1] == owed -> m = 1
		:: message[2] == owed -> m = 2
		:: message[0] == acked && replays > 0 -> replays--; m = 0
		:: message[1] == acked && replays > 0 -> replays--; m = 1
		:: message[2] == acked && replays > 0 -> replays--; m = 2
		fi;
		e = event_of(m);
		busy[me] = 1
	};
	{
		late = 0;	/* spin wants no label here */
#ifdef HORIZON_BEFORE_CLAIM
		young = !old[e];
#endif

		/*
		 * BEGIN and the claim: a unique insert that waits for an uncommitted one. If it fails, the message is held and
		 * claimed again, which is no step here, or it goes back to the broker.
		 */
claim:
#ifdef CHECK_THEN_INSERT
		if
		:: claimed[e] -> goto duplicate
		:: !claimed[e]
		fi;
		d_step { tx[me].event = e; tx[me].content = content_of(m) };
#else
		atomic {
			if
			:: !held(e) && claimed[e] -> goto duplicate
			:: !held(e) && !claimed[e] -> tx[me].event = e; tx[me].content = content_of(m)
			:: FAULT; goto nack
#ifdef IN_FLIGHT_AS_DUPLICATE
			:: held(e) -> u = 0; goto publishing
#endif
#ifdef ERROR_AS_DUPLICATE
			:: FAULT; u = 0; goto publishing
#endif
#ifdef OUTAGE_AS_ERROR
			:: FAULT; goto refuse
#endif
#ifdef NO_HOLD
			:: FAULT; message[m] = dropped; goto done	/* after too many deliveries */
#endif
			fi
		};
#endif
#ifdef CLAIM_APART
		d_step { claimed[e] = 1; fingerprint[e] = content_of(m); assert(claimed[e] == effects[e]) };
#endif

		/* The replay horizon: the record of an old event may be purged, so it is not taken for new. */
#ifndef NO_HORIZON
		atomic {
			if
#ifdef HORIZON_BEFORE_CLAIM
			:: !young -> clear(me); assert(old[e]); goto refuse
#else
			:: old[e] -> clear(me); goto refuse
#endif
			:: else
			fi
		};
#endif

		/* The handler, and what it produced. */
		atomic {
			if
			:: made[e]++; u = made[e]; tx[me].effect = 1; tx[me].uuid = u
			:: FAULT;	/* error, panic */
#ifdef COMMIT_ON_ERROR
				commit(me);
#else
				clear(me);
#endif
				goto failure
			fi
		};
#ifdef STORED_APART
		tx[me].uuid = 0;
#endif
#ifdef PUBLISH_BEFORE_COMMIT
		publish(e, u);
#endif
#ifdef ACK_BEFORE_COMMIT
		atomic { message[m] = acked; assert(effects[e] >= 1) };
#endif

		/* COMMIT. If its answer is lost, the next claim shows whether it committed. */
		tx[me].sent = 1;
		atomic {
			if
			:: commit(me)
			:: FAULT; lose(me);
#ifdef UNKNOWN_AS_SUCCESS
				goto publishing
#else
				if
				:: u = 0; goto claim
				:: goto nack
				fi
#endif
			:: FAULT; clear(me);	/* it was a ROLLBACK */
#ifdef ROLLBACK_AS_SUCCESS
				goto publishing
#else
				goto failure
#endif
			fi
		};
#ifdef STORED_APART
		stored[e] = u;
#endif
		goto publishing;

		/* The record of a duplicate, with what the event has produced. */
duplicate:
		atomic {
			late = removed[e] || to_remove(me, e);
			if
			:: !claimed[e] -> goto claim	/* purged since */
#ifndef NO_FINGERPRINT
			:: claimed[e] && fingerprint[e] != content_of(m) -> goto refuse
#endif
			:: else
			fi;
			u = stored[e];
#ifndef NO_ACKED_CHECK
			if
			:: to_remove(me, e) -> u = 0	/* acked by this process */
			:: else
			fi;
#endif
#ifdef NEW_UUID
			if
			:: u -> made[e]++; u = made[e]
			:: else
			fi
#endif
		};

		/*
		 * The router publishes what the middleware returned. If that fails, it is tried again, which is no step here, or the
		 * message goes back to the broker.
		 */
publishing:
#ifdef REMOVED_BEFORE_PUBLISH
		atomic {
			if
			:: u -> to_remove(me, e) = 1
			:: else
			fi
		};
#endif
		atomic {
			if
			:: u == 0
			:: u != 0 -> publish(e, u)
			:: u != 0 && FAULT;
				if
				:: publish(e, u)	/* the answer was lost */
				:: skip
				fi;
#ifdef REMOVED_ON_NACK
				to_remove(me, e) = 1;
#endif
				goto nack
			fi
		};

		/* It acks. */
		atomic {
			assert(effects[e] >= 1);			/* nothing is lost, */
			assert(published[e] != 0);			/* nor what it produced, */
			assert(processed[e] == content_of(m));		/* nor another event under the same ID */
			if
			:: u -> to_remove(me, e) = 1
			:: else
			fi;
			if
			:: message[m] = acked
			:: FAULT	/* the broker does not learn of it */
			fi;
			goto done
		};

		/* What can never succeed goes to the dead-letter queue. */
refuse:
		atomic {
			assert(old[e] || effects[e] && processed[e] != content_of(m));	/* no healthy message */
			message[m] = refused;
			goto done
		};

		/* The handler runs again, or the dead-letter queue takes the message. */
failure:
		atomic {
			u = 0;
			if
			:: goto claim
			:: message[m] = failed; goto done
			fi
		};

nack:
#ifdef ACK_ON_ERROR
		atomic { message[m] = acked; assert(effects[e] >= 1) };
#endif
done:
		atomic { busy[me] = 0; m = 0; e = 0; u = 0; late = 0 }
	} unless {
		atomic {
			crash[me];
			lose(me);
			to_remove(me, 1) = 0; to_remove(me, 2) = 0;
			crash[me] = 0; busy[me] = 0; m = 0; e = 0; u = 0; late = 0
		}
	};
	goto end_idle
}

inline sweep(c, e)
{
	d_step {
		to_remove(c, e) -> to_remove(c, e) = 0;
#ifndef NOT_REMOVED
		stored[e] = 0;
#endif
		removed[e] = 1
	}
}

#ifdef PURGED_EARLY
#define outlived(e)	1
#else
#define outlived(e)	old[e]
#endif
#ifdef PURGED_UNACKED
#define confirmed(e)	1
#else
#define confirmed(e)	!stored[e]
#endif

inline purge(e)
{
	d_step { claimed[e] && outlived(e) && confirmed(e) -> claimed[e] = 0; fingerprint[e] = 0; stored[e] = 0 }
}

#ifdef LEFTOVERS_WHILE_BUSY
#define may_look(e)	(is_over(e) && (busy[0] || busy[1]))
#elif SCENARIO == 1
#define may_look(e)	1		/* Recovery may meet a delivery of the same event. */
#else
#define may_look(e)	is_over(e)	/* This keeps the number of states low. */
#endif

/* Recovery publishes stored messages in the background. It deletes them after its own publish, unless it crashes first. */
inline leftovers(e)
{
	if
	:: d_step {
		stored[e] && !recovered[e] && may_look(e) ->
		assert(effects[e] == 1);
		assert(published[e] == 0 || published[e] == stored[e]);
		published[e] = stored[e]; recovered[e] = 1
	}
#ifdef LEFTOVERS_REMOVED_EARLY
	:: d_step { stored[e] && FAULT; recovered[e] = 1 }
#endif
	:: d_step { recovered[e] -> recovered[e] = 0; stored[e] = 0; removed[e] = 1 }
	:: d_step { recovered[e] && FAULT; recovered[e] = 0 }
	fi
}

/* What happens beside the consumers, at any time. */
active proctype World()
{
end_world:
	do
	/* Crashes. */
	:: atomic { faults > 0 && busy[0] && !crash[0] -> faults--; crash[0] = 1 }
	:: atomic { faults > 0 && busy[1] && !crash[1] -> faults--; crash[1] = 1 }

	/* The server ends the transactions of lost sessions; the COMMIT may have reached it. */
	:: atomic { tx[2].event -> clear(2) }
	:: atomic { tx[3].event -> clear(3) }
	:: atomic { tx[2].event && tx[2].sent -> commit(2) }
	:: atomic { tx[3].event && tx[3].sent -> commit(3) }

	/* The stored messages of what is acked are removed. */
	:: sweep(0, 1)
	:: sweep(1, 1)
#if SCENARIO == 2
	:: sweep(0, 2)
	:: sweep(1, 2)
#endif

#if SCENARIO == 2
	/* The broker gives up on an event that is processed. */
	:: atomic { message[0] == owed && effects[1] -> message[0] = dropped }
	:: atomic { message[1] == owed && effects[2] -> message[1] = dropped }
#endif
#ifndef NO_LEFTOVERS
	:: leftovers(1)
#if SCENARIO == 2
	:: leftovers(2)
#endif
#endif

	/* Events become older than the horizon, and their records are purged, but for those with stored messages. */
	:: atomic { !old[1] -> old[1] = 1 }
	:: purge(1)
#if SCENARIO == 2
	:: atomic { !old[2] -> old[2] = 1 }
	:: purge(2)
#endif
	od
}

#define kept(m)		((message[m] != acked && message[m] != dropped) || effects[event_of(m)] == 1)
#define told(e)		(effects[e] == 0 || published[e] != 0)

/* In the end, nothing is owed. That every run comes to an end is checked by looking for cycles. */
active proctype End()
{
	timeout ->
	d_step {
		assert(message[0] != owed && message[1] != owed && message[2] != owed);
		assert(kept(0) && kept(1) && kept(2));
		assert(told(1) && told(2));
		assert(!tx[0].event && !tx[1].event && !tx[2].event && !tx[3].event)
	}
}

init {
	atomic {
		message[0] = owed;
		message[1] = owed;
#if SCENARIO == 1
		message[2] = owed;
#endif
		run Consumer(0);
		run Consumer(1)
	}
}
