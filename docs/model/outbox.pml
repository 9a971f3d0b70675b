/*
 * How a forwarder reads the outbox while transactions commit out of offset order, for the model checker spin. README.md says what
 * is checked, and what is left out. check.sh runs it as it is, and with each of the changes in #ifdef, which must all be refuted.
 *
 * Without KEYED, it is the default forwarder with PostgreSQL's bookmark. With KEYED, it is the scan of WithKey, for one ordering key.
 * A d_step sees one snapshot, as an SQL statement does. A set of offsets or transactions is a bit mask.
 */

#define WRITERS	3
#define EACH	2	/* the most messages in a transaction */
#define LAST	6	/* the highest offset: WRITERS * EACH */
#ifndef PAGE
#define PAGE	2	/* the most messages that a statement lists */
#endif

#define BIT(n)		(1 << (n))
#define VISIBLE(o)	(committed & ~deleted & BIT(o))

/* The table. */
byte sequence;			/* the last offset that was issued */
byte committed, deleted;	/* sets of offsets */
byte finished;			/* the transactions that have committed or rolled back */
#ifndef KEYED
byte owner[LAST + 1];		/* each message's transaction */
#endif

/* The promise: a message follows the earlier ones of its transaction, and all that had been committed when it was stored. */
byte mustFollow[LAST + 1];
byte sent;

active [WRITERS] proctype writer() {
	byte own, count;
	do
	:: d_step {
		count < EACH ->
		count++;
		sequence++;
#ifndef KEYED
		owner[sequence] = _pid;
#endif
		mustFollow[sequence] = own | committed;
		own = own | BIT(sequence)
	   }
	:: atomic { count > 0 -> committed = committed | own; finished = finished | BIT(_pid); break }
	:: atomic { count > 0 -> finished = finished | BIT(_pid); break }	/* a rollback */
	od
}

inline send(offset) {
	assert((mustFollow[offset] & ~sent) == 0);
	sent = sent | BIT(offset)
}

/* list sets page to the first PAGE visible offsets from low to high, n to their number, and top to the last of them. */
inline list(low, high) {
	for (o : 1 .. LAST) {
		if
		:: o >= low && o <= high && VISIBLE(o) && n < PAGE -> page = page | BIT(o); n++; top = o
		:: else
		fi
	}
}

#ifndef KEYED

/* findStart begins at the bookmark's floor, or at an earlier message whose transaction was unfinished in the bookmark's snapshot. */
inline findStart() {
	start = floor;
#ifndef FLOOR_WITHOUT_SNAPSHOT
	for (o : 1 .. LAST) {
		if
		:: VISIBLE(o) && !(snapshot & BIT(owner[o])) && o < start -> start = o
		:: else
		fi
	}
#endif
}

active proctype forwarder() {
	byte floor, snapshot;	/* the bookmark */
	byte start, first, last, page, top, n, o;
	do
	:: d_step {	/* One statement finds the range of the waiting messages, and moves the bookmark. */
		findStart();
		for (o : 1 .. LAST) {
			if
			:: o >= start && VISIBLE(o) -> first = (first -> first : o); last = o
			:: else -> assert(!VISIBLE(o))	/* The bookmark hides no message. */
			fi
		}
		floor = (first -> first : sequence + 1);
		snapshot = finished
	   }
	   d_step {	/* The next one reads a batch. */
#ifdef READ_FROM_FIRST
		list(first, last);
#else
		findStart();
		list(start, LAST);
#endif
		for (o : 1 .. LAST) {
			if
			:: page & BIT(o) -> send(o)
			:: else
			fi
		}
		deleted = sent;
		start = 0; first = 0; last = 0; page = 0; top = 0; n = 0
	   }
	od
}

#else

#ifdef NO_SKIP
#define MUST_SKIP(o)	skipsNew
#else
#define MUST_SKIP(o)	(skipsNew || after > 0 && !(skippedBefore & BIT(o)))
#endif

/* finish ends a pass over the table. The next one either starts over with the same end, or is a new scan. */
inline finish(startsOver) {
	last = (startsOver -> last : 0);
	skippedBefore = skipped;
	skipped = 0; after = 0; skipsNew = false
}

/* step lists a page, and adds as many of its new messages as there is room to load. */
inline step(room) {
	list(after + 1, last);
	for (o : 1 .. LAST) {
		if
		:: !(page & ~sent & BIT(o))
		:: page & ~sent & BIT(o) && MUST_SKIP(o) ->
			skipped = skipped | BIT(o);
#ifndef ADDS_BEHIND_SKIPPED
			skipsNew = true
#endif
		:: else ->
			if
			:: added < room -> send(o); added++; lastAdded = o
			:: else -> hasLeftSome = true
			fi
		fi
	}
	after = (n == PAGE -> top : last);
#ifndef NO_REWIND
	if
	:: hasLeftSome -> after = lastAdded; skipsNew = false
	:: else
	fi;
#endif
	if
	:: after >= last -> finish(skipsNew)
	:: else
	fi;
	page = 0; top = 0; n = 0; added = 0; lastAdded = 0; hasLeftSome = false
}

/* A message counts as sent when it joins its key's queue, and leaves the table at any later time. */
active proctype scan() {
	byte after, last;	/* The scan has yet to list the offsets in (after, last]. */
	byte skipped, skippedBefore;
	bool skipsNew, hasLeftSome;
	byte page, top, n, o, added, lastAdded;
	do
	:: d_step { deleted = sent }
	:: d_step {	/* A scan ends at the message that is last when it starts. */
		last == 0 ->
		for (o : 1 .. LAST) {
			if
			:: VISIBLE(o) -> last = o
			:: else
			fi
		}
		skip	/* A d_step can't end with a loop. */
	   }
	:: d_step { last > 0 -> step(PAGE) }
	:: d_step { last > 0 -> step(1) }	/* The messages are large. */
	:: d_step { last > 0 -> skipsNew = true }	/* The index is full. */
	:: d_step { skipsNew -> finish(true) }	/* The scan has skipped enough. */
	:: d_step { skipsNew -> finish(false) }	/* The index is still full. */
	od
}

#endif
