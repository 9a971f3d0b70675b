/*
 * This file models how a forwarder reads the outbox. Three transactions each store one or two
 * messages, and then commit or roll back. A message gets its "offset" (its position in the table)
 * when it's stored, so a commit can add messages at offsets that the forwarder has already passed,
 * even between two of its statements.
 *
 * Spin verifies the documented order: a message goes out after the earlier ones of its transaction,
 * and after all that had been committed when it was stored.
 *
 * The outbox run models the default forwarder on PostgreSQL, which skips deleted rows with a
 * "bookmark": the lowest offset in the table, and the snapshot in which it was the lowest. The run
 * also verifies that the bookmark never hides a message.
 *
 * The outbox-keyed-2 and outbox-keyed-3 runs model WithKey with one ordering key. The forwarder
 * scans the table in pages of two or three messages, and queues the new ones. At any point, it may
 * run out of memory for new messages, or have room to load only one.
 *
 * Mutations, each with the rule that it breaks:
 *
 *   FLOOR_WITHOUT_SNAPSHOT  Look below the bookmark's offset for transactions that were unfinished
 *                           in its snapshot.
 *   READ_FROM_FIRST         Apply the bookmark in the statement that reads a batch, rather than
 *                           reading a range that an earlier statement found.
 *   NO_SKIP                 Beyond a scan's first page, skip a new message until the scan has
 *                           started over and seen it again.
 *   ADDS_BEHIND_SKIPPED     After skipping a message, queue no others until the scan starts over.
 *   NO_REWIND               If only some of a page's new messages can be loaded, list the rest
 *                           again.
 *
 * This model has one forwarder, and never reuses an offset. It doesn't cover leases, crashes,
 * database failover, delayed messages or discards, and it doesn't prove that every message is
 * eventually forwarded.
 *
 * KEYED selects the scan of WithKey. A d_step sees one snapshot, as an SQL statement does, and a
 * set of offsets or transactions is a bit mask.
 *
 * README.md explains how to run the model checker, and what none of the models prove.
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
