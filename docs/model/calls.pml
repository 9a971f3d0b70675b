/*
 * This file models Call.Once, which calls an external service (the "provider"). Two events request
 * the same operation, and their handlers run on two consumers that can crash at any moment. Before
 * making a call, a consumer records its "intent" to make the call in the database.
 *
 * Requests to the provider can be lost or executed late. Responses can be lost too, including the
 * database's confirmation that it saved the intent. An operator resolves uncertain calls, which may
 * or may not have been executed. If an event with an uncertain call can't be parked, the consumer
 * attempts the event again.
 *
 * Time advances in three stages: the call's Timeout expires, its Repeat window (the period in which
 * the call may be repeated) closes, and finally the provider forgets the idempotency key.
 *
 * Runs, each with its scenario and the property that it verifies:
 *
 *   call-no-keys    The provider doesn't support idempotency keys, so uncertain calls aren't
 *                   repeated. The call is executed exactly once.
 *   call-with-keys  The provider remembers idempotency keys for as long as Repeat. The call is
 *                   executed exactly once.
 *   call-mail       The provider doesn't support idempotency keys, but uncertain calls are repeated
 *                   anyway. The call is executed at least once.
 *
 * All three runs also verify that no event commits without a saved response, and that both events
 * end up processed.
 *
 * Mutations, each with the rule that it breaks:
 *
 *   CALL_WITHOUT_INTENT             Save the intent durably before making the call.
 *   COMMIT_BEFORE_CALL              Don't commit until the call has a response, even if the handler
 *                                   swallows the error from Once.
 *   ANSWER_NOT_SAVED                Save the response durably before rerunning the handler.
 *   TIMEOUT_AS_FAILURE              Assume that a call with no response may have been executed.
 *   NOT_FOUND_AS_FAILURE            Assume that a call may have been executed even if a lookup at
 *                                   the provider doesn't find it.
 *   NO_DEADLINE                     Never start a call after its deadline, even if the process was
 *                                   suspended in the meantime.
 *   SETTLED_UNDER_WAY               Don't let an operator mark a call as not executed while it's in
 *                                   progress.
 *   FORGOTTEN_BY_OTHERS             Only the consumer that currently owns a call may mark it as not
 *                                   executed.
 *   FORGOTTEN_AFTER_FAILED_PARKING  A consumer may delete its intent only if it's certain that it
 *                                   didn't make the call.
 *   REPEAT_FOREVER                  Don't repeat a call once the Repeat window has closed.
 *   REPEAT_TO_THE_END               Leave enough time for the last attempt to finish within the
 *                                   Repeat window.
 *   FORGOTTEN_WITH_REPEATS          Keep the call's record if any earlier attempt may have been
 *                                   executed.
 *   KEY_OF_THE_DELIVERY             Derive the idempotency key from the operation, so that it's the
 *                                   same for every delivery.
 *
 * KEYS selects the scenario of call-with-keys, and MAIL that of call-mail.
 *
 * README.md explains how to run the model checker, and what none of the models prove.
 */

#ifndef FAULTS
#define FAULTS 2	/* crashes, errors and lost answers in one run */
#endif
#if defined(KEYS) || defined(MAIL)
#define repeatable	young
#else
#define repeatable	0
#endif

byte faults = FAULTS;
#define FAULT	faults > 0 -> faults--

/* The broker. */
mtype = { owed, acked, refused };
mtype message[2] = owed;

/* The database: the events that are processed, each with its business row. */
bit done[2];

/* The database: the record of the call. */
mtype = { none, open, answered };
mtype record = none;
byte holder;		/* who may call, while it is held */
bit held;		/* Timeout has not passed */
bit repeated;		/* an earlier attempt may have been executed */
bit young;		/* a repeated call ends before the other service forgets the key */
#define DEAD	9	/* a holder that died */
#define mine	(holder == me + 1)

/* The other service. */
byte executed;		/* how often */
bit remembered;		/* the key */
byte sent[2];		/* requests of a consumer that are under way */
bit waiting[2];		/* the consumer waits for the answer, */
bit answer[2];		/* which is there */

/* The processes. */
bit busy[2];
bit crash[2];
bit called[2];		/* this delivery may have executed the call */
bit unmade[2];		/* it has surely not, although the record may be its own */

/* Which record of its own may a delivery delete? */
#ifdef FORGOTTEN_AFTER_FAILED_PARKING
#define may_withdraw	(!called[me] || !repeatable)
#else
#define may_withdraw	unmade[me]
#endif

inline begin()
{
	record = open; holder = me + 1; held = 1; repeated = 0; young = 1
}

proctype Consumer(byte me)
{
	byte m;
end_idle:
	atomic {
		if
		:: message[0] == owed -> m = 0
		:: message[1] == owed -> m = 1
		fi;
		busy[me] = 1;
		if
		:: mine -> holder = DEAD	/* each delivery is another holder */
		:: else
		fi
	};
	{
		skip;	/* spin wants no label here */

		/* The handler needs the answer, so its transaction is rolled back. */
handler:
		if
		:: done[m] -> goto ack
		:: !done[m]
		fi;
#ifdef COMMIT_BEFORE_CALL
		goto commit;
#endif

		/* BeginCall. It waits while another holder may call. */
		atomic {
			if
			:: record == answered -> goto commit
#ifdef CALL_WITHOUT_INTENT
			:: record == none -> holder = me + 1; held = 1
#else
			:: record == none -> begin()
#endif
			:: record == none && FAULT; begin(); unmade[me] = !called[me]; goto handler	/* its answer is lost */
			:: record == open && mine && !repeated && may_withdraw -> record = none; held = 0; unmade[me] = 0; goto handler
			:: record == open && repeatable && (!held || mine) -> holder = me + 1; held = 1; repeated = 1
#ifdef REPEAT_FOREVER
			:: record == open && !young && !held -> holder = me + 1; held = 1; repeated = 1
#endif
			:: record == open && !repeatable && !held -> goto find
			fi
		};

		/* Do. Its deadline is a little before others may call. */
		atomic {
			unmade[me] = 0;
			if
#ifdef NO_DEADLINE
			:: sent[me]++; waiting[me] = 1; called[me] = 1
#else
			:: held && mine -> sent[me]++; waiting[me] = 1; called[me] = 1
			:: !held || !mine -> goto failed
#endif
			:: FAULT -> goto not_executed
			fi
		};
		atomic {
			if
			:: answer[me] -> answer[me] = 0; waiting[me] = 0
			:: !answer[me] && !sent[me] -> waiting[me] = 0; goto failed
			:: FAULT -> answer[me] = 0; waiting[me] = 0; goto failed	/* a lost connection */
			fi
		};

		/* EndCall. */
save:
#ifdef ANSWER_NOT_SAVED
		skip;
#else
		record = answered;
#endif

		/* The handler again, and COMMIT. */
commit:
		atomic {
			if
			:: done[m]
			:: !done[m] ->
				assert(executed >= 1);		/* no business row without a call, */
				assert(record == answered);	/* nor without a saved answer */
				done[m] = 1
			:: FAULT -> goto handler
			fi
		};
ack:
		atomic {
			if
			:: message[m] = acked
			:: FAULT	/* the broker does not learn of it */
			fi;
			goto idle
		};

		/* The call was surely not executed: EndCall without an answer. */
not_executed:
		atomic {
			if
#ifdef FORGOTTEN_BY_OTHERS
			:: record == open && !repeated -> record = none; held = 0
			:: record != open || repeated
#elif defined(FORGOTTEN_WITH_REPEATS)
			:: record == open && mine -> record = none; held = 0
			:: record != open || !mine
#else
			:: record == open && mine && !repeated -> record = none; held = 0
			:: record != open || !mine || repeated
#endif
			fi;
			goto handler
		};

		/* Nobody knows whether it was executed. */
failed:
#ifdef TIMEOUT_AS_FAILURE
		atomic { record = none; held = 0; goto handler };
#endif
		if
		:: repeatable -> goto handler
		:: !repeatable && !held -> goto find
		:: !repeatable -> goto refuse
		fi;

		/* Find. It may not find what was executed just now. */
find:
		atomic {
			if
			:: executed -> goto save
#ifdef NOT_FOUND_AS_FAILURE
			:: record == open && !held -> record = none; goto handler
#endif
			:: goto refuse
			fi
		};

		/* The event is parked. If that fails, the same delivery makes another attempt. */
refuse:
		atomic {
			if
			:: message[m] = refused
			:: FAULT -> goto handler
			fi
		};
idle:
		atomic { busy[me] = 0; called[me] = 0; unmade[me] = 0; m = 0 }
	} unless {
		atomic {
			crash[me];
			crash[me] = 0; busy[me] = 0; waiting[me] = 0; answer[me] = 0; called[me] = 0; unmade[me] = 0; m = 0
		}
	};
	goto end_idle
}

inline execute(c)
{
	d_step {
		sent[c]--;
		if
#if defined(KEYS) && !defined(KEY_OF_THE_DELIVERY)
		:: remembered
#endif
		:: else -> remembered = 1; executed = (executed < 2 -> executed + 1 : 2)
		fi;
#ifndef MAIL
		assert(executed <= 1);
#endif
		if
		:: waiting[c] -> answer[c] = 1
		:: else
		fi
	}
}

#define is_waiting(c)	(waiting[c] && holder == c + 1)
#define under_way	(sent[0] || sent[1] || is_waiting(0) || is_waiting(1))

/* What happens beside the consumers, at any time. */
active proctype World()
{
end_world:
	do
	/* Crashes. */
	:: atomic { faults > 0 && busy[0] && !crash[0] -> faults--; crash[0] = 1 }
	:: atomic { faults > 0 && busy[1] && !crash[1] -> faults--; crash[1] = 1 }

	/* The other service executes a request, or does not get it. */
	:: atomic { sent[0] -> execute(0) }
	:: atomic { sent[1] -> execute(1) }
	:: atomic { sent[0] && faults > 0 -> faults--; sent[0]-- }
	:: atomic { sent[1] && faults > 0 -> faults--; sent[1]-- }

	/* Timeout passes, then Repeat, and then the other service forgets the key. */
	:: atomic { held && !under_way -> held = 0 }
	:: atomic { young -> young = 0 }
#ifdef REPEAT_TO_THE_END
	:: atomic { remembered && !young -> remembered = 0 }
#else
	:: atomic { remembered && !young && !held -> remembered = 0 }
#endif

	/* A person looks the call up and settles it. Then the dead-letter queue gives the messages back. */
#ifdef SETTLED_UNDER_WAY
	:: atomic { record == open && !executed && (message[0] == refused || message[1] == refused) -> record = none; held = 0 }
#else
	:: atomic { record == open && !held && !executed && (message[0] == refused || message[1] == refused) -> record = none }
#endif
	:: atomic { record == open && !held && executed && (message[0] == refused || message[1] == refused) -> record = answered }
	:: atomic { message[0] == refused && record != open -> message[0] = owed }
	:: atomic { message[1] == refused && record != open -> message[1] = owed }
	od
}

/* In the end, both events are processed, and the call was made. */
active proctype End()
{
	timeout ->
	d_step {
		assert(message[0] == acked && message[1] == acked);
		assert(done[0] && done[1]);
		assert(executed >= 1)
	}
}

init { atomic { run Consumer(0); run Consumer(1) } }
