#!/usr/bin/env bash
# Checks the models with spin: as they are, where nothing may be refuted, and
# with one change after the other, which must all be refuted. It prints a table,
# and fails if it is not so. For each run, the table has the number of states
# explored, the time taken and a verdict, which should be "holds" for a model as it is
# and "refuted" for a change. A statement that no run reaches fails the check too.
#
# To step through a change's counterexample, run spin from this directory:
#
#   spin -DFAULTS=1 -DCHECK_THEN_INSERT -search -bfs protocol.pml
#   spin -DFAULTS=1 -DCHECK_THEN_INSERT -t -p -g protocol.pml
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")"

# One run in a line: its name, the model, what is given to the preprocessor, and what to the compiler of the checker.
# All states are visited and kept: no partial order reduction, no hashing without the states.
sound=(
	'one-event      protocol -DSCENARIO=1             -DSAFETY'
	'two-events     protocol -DSCENARIO=2,-DREPLAYS=0 -DSAFETY'
	'cycles         protocol -DFAULTS=1,-DREPLAYS=0   -DNP'
	'call-no-keys   calls    -DFAULTS=2               -DSAFETY'
	'call-with-keys calls    -DKEYS                   -DSAFETY'
	'call-mail      calls    -DMAIL                   -DSAFETY'
	'standby        standby  -DFAULTS=4               -DSAFETY'
	'batches        batches  -DFAULTS=3               -DSAFETY'
	'ordered        ordered  -DFAULTS=3               -DSAFETY'
	'ordered-parked ordered  -DFAULTS=3,-DPARKING     -DSAFETY'
	'parking        parking  -DFAULTS=3               -DSAFETY'
	'parking-full   parking  -DFAULTS=3,-DROOM=2      -DSAFETY'
	'outbox         outbox   -DPAGE=2                 -DSAFETY'
	'outbox-keyed-2 outbox   -DKEYED,-DPAGE=2         -DSAFETY'
	'outbox-keyed-3 outbox   -DKEYED,-DPAGE=3         -DSAFETY'
)
changes=(
	PUBLISH_BEFORE_COMMIT ACK_BEFORE_COMMIT ACK_ON_ERROR COMMIT_ON_ERROR
	CHECK_THEN_INSERT CLAIM_APART IN_FLIGHT_AS_DUPLICATE ERROR_AS_DUPLICATE NO_FINGERPRINT
	UNKNOWN_AS_SUCCESS ROLLBACK_AS_SUCCESS
	OUTAGE_AS_ERROR NO_HOLD
	NOTHING_STORED STORED_APART NEW_UUID NO_LEFTOVERS LEFTOVERS_WHILE_BUSY LEFTOVERS_REMOVED_EARLY
	REMOVED_BEFORE_PUBLISH REMOVED_ON_NACK NOT_REMOVED NO_ACKED_CHECK
	PURGED_EARLY PURGED_UNACKED NO_HORIZON HORIZON_BEFORE_CLAIM
)
changes_of_calls=(
	CALL_WITHOUT_INTENT COMMIT_BEFORE_CALL ANSWER_NOT_SAVED TIMEOUT_AS_FAILURE NOT_FOUND_AS_FAILURE
	NO_DEADLINE SETTLED_UNDER_WAY FORGOTTEN_BY_OTHERS FORGOTTEN_AFTER_FAILED_PARKING
)
changes_with_keys=(REPEAT_FOREVER REPEAT_TO_THE_END FORGOTTEN_WITH_REPEATS KEY_OF_THE_DELIVERY)
changes_of_standby=(DUPLICATE_BEFORE_STANDBY CANCELLED_AS_SUCCESS WAIT_ELSEWHERE)
changes_of_batches=(
	ONLY_FIRST_CLAIMED DUPLICATE_ACKS_ALL BATCH_UNKNOWN_AS_SUCCESS ALONE_WITHOUT_CLAIM BATCH_FAILURE_COUNTS CLAIMS_UNSORTED
	PART_WITHOUT_CLAIM PART_ACKS_ALL LAST_SUSPECT_IS_BAD
)
changes_of_order=(
	PARTS_IN_ANY_ORDER GAP_IN_BATCH NO_WAIT_FOR_COMMIT UNANSWERED_LETS_NEXT_GO DUPLICATE_SETTLES_EARLY COPY_SETTLES_EARLY
	CONFLICT_RIDES_ALONG ALONE_OUT_OF_TURN NACK_SETTLES
)
changes_of_parked_order=(SETTLED_AFTER_CLAIM ANY_SETTLEMENT_WILL_DO)
changes_of_parking=(
	NO_GATE GATE_BEFORE_CLAIM ACK_BEFORE_PARKING ROW_NOT_DURABLE PARKED_WITHOUT_WAITING PARKED_DESPITE_CLAIM COPY_GOES_LAST
	WRITERS_AT_ONCE ANY_ROW_IS_NEXT LEASE_AS_CLAIM DELETED_BEFORE_COMMIT ROW_ID_REUSED DISCARD_WITHOUT_CLAIM
	DELETED_BEFORE_PUBLISH TURN_KEPT_WHILE_FULL
)
changes_of_outbox=(FLOOR_WITHOUT_SNAPSHOT READ_FROM_FIRST)
changes_of_scan=(NO_SKIP ADDS_BEHIND_SKIPPED NO_REWIND)

command -v spin >/dev/null && command -v gcc >/dev/null || {
	echo 'check.sh needs spin and gcc: on Debian and Ubuntu, apt-get install spin gcc libc6-dev' >&2
	exit 1
}

# check NAME MODEL DEFINES CFLAGS leaves what the checker says in NAME/out.
check() {
	mkdir -p "$dir/$1"
	cp "$2.pml" "$dir/$1"
	(
		cd "$dir/$1"
		IFS=,
		# shellcheck disable=SC2086
		spin $3 -a "$2.pml"
		# shellcheck disable=SC2086
		gcc -w -O1 -DNOREDUCE $4 -o pan pan.c
		unset IFS
		arguments=(-m10000)
		[[ $4 == *-DNP* ]] && arguments+=(-l) # look for cycles
		TIMEFORMAT='processor time %U s'
		time ./pan "${arguments[@]}"
	) >"$dir/$1/out" 2>&1 || true
}
if [ "${1-}" = check ]; then
	dir=$2
	check "$3" "$4" "$5" "$6"
	exit
fi

dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
{
	printf '%s\n' "${sound[@]}"
	# The shortest way into the fault: breadth first.
	for change in "${changes[@]}"; do echo "$change protocol -DFAULTS=1,-D$change -DSAFETY,-DBFS"; done
	for change in "${changes_of_calls[@]}"; do echo "$change calls -D$change -DSAFETY,-DBFS"; done
	for change in "${changes_with_keys[@]}"; do echo "$change calls -DKEYS,-D$change -DSAFETY,-DBFS"; done
	for change in "${changes_of_standby[@]}"; do echo "$change standby -D$change -DSAFETY,-DBFS"; done
	for change in "${changes_of_batches[@]}"; do echo "$change batches -D$change -DSAFETY,-DBFS"; done
	for change in "${changes_of_order[@]}"; do echo "$change ordered -D$change -DSAFETY,-DBFS,-O0"; done
	for change in "${changes_of_parked_order[@]}"; do echo "$change ordered -DPARKING,-D$change -DSAFETY,-DBFS,-O0"; done
	for change in "${changes_of_parking[@]}"; do echo "$change parking -D$change -DSAFETY,-DBFS,-O0"; done
	for change in "${changes_of_outbox[@]}"; do echo "$change outbox -D$change -DSAFETY,-DBFS,-O0"; done
	for change in "${changes_of_scan[@]}"; do echo "$change outbox -DKEYED,-D$change -DSAFETY,-DBFS"; done
} | xargs -P "$(nproc)" -L 1 ./check.sh check "$dir"

failed=0
# row NAME WANTED prints a line of the table: WANTED is holds or refuted.
row() {
	local out=$dir/$1/out states steps seconds verdict why=''
	states=$(sed -n 's/^ *\([0-9]*\) states, stored.*/\1/p' "$out" | head -n 1)
	seconds=$(sed -n 's/^processor time \([0-9.]*\) s/\1/p' "$out")
	if grep -q '^pan:1: assertion violated' "$out"; then
		verdict=refuted
		why=$(sed -n 's/^pan:1: assertion violated \(.*\) (at depth \([0-9]*\))/after \2 steps: \1/p' "$out")
	elif grep -q 'errors: 0$' "$out" && ! grep -qiE 'not completed|too small|out of memory|error:' "$out"; then
		verdict=holds
	else
		verdict=failed
		why=$(grep -m 1 -E '^pan|rror' "$out" || true)
	fi
	[ "$verdict" = "$2" ] || {
		failed=1
		why="WANTED: $2. $why"
	}
	printf '%-24s %9s %6s s  %-8s %s\n' "$1" "$states" "$seconds" "$verdict" "$why"
}

printf '%-24s %9s %8s  %s\n' '' states time verdict
for run in "${sound[@]}"; do row "${run%% *}" holds; done
for change in "${changes[@]}" "${changes_of_calls[@]}" "${changes_with_keys[@]}" "${changes_of_standby[@]}" \
	"${changes_of_batches[@]}" "${changes_of_order[@]}" "${changes_of_parked_order[@]}" "${changes_of_parking[@]}" \
	"${changes_of_outbox[@]}" "${changes_of_scan[@]}"; do
	row "$change" refuted
done

# unreached NAME prints the statements that no run of the checker reached, but the ends of processes that have none.
unreached() { sed -n '/"-end-"/d; s/^\t[a-z]*.pml:\([0-9]*\), state [0-9]*, \(".*"\)$/line \1: \2/p' "$dir/$1/out" | sort -u; }
dead=$(
	comm -12 <(unreached one-event) <(unreached two-events)
	comm -12 <(unreached call-no-keys) <(unreached call-with-keys)
	unreached standby
	unreached batches
	comm -12 <(unreached ordered) <(unreached ordered-parked)
	unreached parking
	unreached outbox
	unreached outbox-keyed-2
)
if [ -n "$dead" ]; then
	printf '\nNo run reaches these statements of the model:\n%s\n' "$dead"
	failed=1
fi
exit "$failed"
