/*
 * This file models a COMMIT that waits for a synchronous standby. If the wait is interrupted, the
 * claim becomes visible on the primary even though it may not have reached the standby. A failover
 * at that point loses both the claim and the handler's writes.
 *
 * The standby run injects up to four faults, interrupting waits and promoting the standby. It
 * verifies that no acked event is lost and that both of the model's events end up processed.
 *
 * Mutations, each with the rule that it breaks:
 *
 *   DUPLICATE_BEFORE_STANDBY  Ack a duplicate only once its claim has reached the standby.
 *   CANCELLED_AS_SUCCESS      If the wait for the standby is canceled, wait again, even though
 *                             PostgreSQL reports success.
 *   WAIT_ELSEWHERE            Wait for replication on the server where the claim was found, not on
 *                             a server that has since taken over as primary.
 *
 * In the model, a consumer knows when its wait for the standby was canceled, and keeps retrying
 * until a wait succeeds. The library can't know for sure, because PostgreSQL reports the
 * cancellation only as a warning, which drivers don't return. Instead, the library assumes that any
 * wait of 200 ms or more may have been canceled, and retries up to four times.
 *
 * Each event is in a message of its own, and both consumers may have the same message.
 *
 * README.md explains how to run the model checker, and what none of the models prove.
 */

#ifndef FAULTS
#define FAULTS 4	/* waits that are cut short, and failovers, in one run */
#endif

byte faults = FAULTS;
#define FAULT	faults > 0 -> faults--

/* The broker. */
mtype = { owed, acked };
mtype message[2] = owed;

/* The primary: an event's claim and effect, which are in one transaction. They are invisible while its COMMIT waits. */
mtype = { none, invisible, visible };
mtype effect[2] = none;

/* The standby has the claim and the effect. */
bit standby[2];

/* The consumers. */
bit waits[2];		/* a COMMIT of the consumer waits for the standby */
bit failover[2];	/* there was a failover since the delivery */

proctype Consumer(byte me)
{
	byte e;
end_idle:
	atomic {
		if
		:: message[0] == owed -> e = 0
		:: message[1] == owed -> e = 1
		fi;
		failover[me] = 0
	};

	/* The claim, which waits for an invisible one, and the handler. */
	atomic {
		if
		:: effect[e] == none -> effect[e] = invisible; goto commit
#ifdef DUPLICATE_BEFORE_STANDBY
		:: effect[e] == visible -> goto ack
#else
		:: effect[e] == visible
#endif
		fi
	};

	/* COMMIT: of the event, or of an empty message in the WAL that only makes it wait. */
wait:
#ifdef WAIT_ELSEWHERE
	failover[me] = 0;
#endif
commit:
	waits[me] = 1;
	atomic {
		if
		:: failover[me] -> waits[me] = 0; goto done
		:: !failover[me] && !waits[me]
		:: !failover[me] && waits[me] && FAULT; waits[me] = 0; effect[e] = visible;
			if
			:: goto done	/* a lost connection, a restart: the message is redelivered */
#ifdef CANCELLED_AS_SUCCESS
			:: goto ack
#else
			:: goto wait	/* pg_cancel_backend: the answer is success, but it took long, so wait again */
#endif
			fi
		fi
	};
ack:
	atomic { assert(effect[e] == visible); message[e] = acked };
done:
	atomic { e = 0; goto end_idle }
}

inline replicate(e)
{
	if
	:: effect[e] != none -> effect[e] = visible; standby[e] = 1
	:: else
	fi
}

inline promote(e)
{
	assert(message[e] != acked || standby[e]);	/* no acked event is lost */
	effect[e] = (standby[e] -> visible : none)
}

#define is_behind(e)	(effect[e] != none && !standby[e])

/* What happens beside the consumers, at any time. */
active proctype World()
{
end_world:
	do
	/* The standby gets all that is committed, which ends the waits. */
	:: d_step { waits[0] || waits[1] || is_behind(0) || is_behind(1) -> replicate(0); replicate(1); waits[0] = 0; waits[1] = 0 }

	/* The primary is lost, and the standby replaces it. */
	:: d_step { FAULT; promote(0); promote(1); failover[0] = 1; failover[1] = 1 }
	od
}

/* In the end, both events are processed. */
active proctype End()
{
	timeout ->
	assert(message[0] == acked && message[1] == acked && effect[0] == visible && effect[1] == visible)
}

init { atomic { run Consumer(0); run Consumer(1) } }
