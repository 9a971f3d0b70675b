package swarm

import (
	"flag"
	"maps"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

var aimedSeeds = flag.Uint64("aimed", 0, "the number of seeds that are aimed at each rule")

const (
	noFaults = "bad-database= crashes= restarts= rebalances= lost-acks= "
	noFlaws  = "errors= panics= sql-errors= hidden-sql-errors= unavailable= hangs= bad-events= permanent-errors= premature-events= refused-commits= "
	pausing  = "pause=on long-run= long-outage= "

	deploying = noFaults + noFlaws + "hides-ended-context=on restarts=on two-handlers=on two-instances= timeout= call= slow-events= long-run= long-outage= "

	noCarelessness = "plugin-middleware= early-acks= swallows-errors= writes-without-context= messages-without-context= " +
		"rejected-messages= repeated-ids= overlapping-transactions= commits-as-sql= lock-timeouts= writes-after-timeout= outlasts-timeout= late-writes= "
	slipping = noFlaws + "two-handlers=on call= backlog= long-run= long-outage= "

	delaying = "outbox=plain|keyed delays=metadata|context backlog= long-run= long-outage= call= "

	repairingOutbox = "broker-refusals=on correct-outbox=on correct-topic=on set-aside=on set-topic-aside=on resend=on resend-topic=on " +
		"backlog= long-run= long-outage= call= "

	parkingBatches = "handler=ordered delivery=keyed parking=ordered two-handlers=on refused-commits=on retries=0 lag=on " +
		"parking-limit= long-outage= long-run= call= outbox= left-out= bad-database= crashes= discard= skip= correct= retry= "
)

// aims has the features with which a few seeds put each rule to the test. Chance alone would take hundreds of seeds for some.
var aims = map[string]string{
	"No event takes effect twice":                                      "parking=ordered retention=on long-run=on",
	"No event is lost":                                                 pausing + "parking= short-hold=on bad-database=on database-outages=on unavailable=on",
	"Claim and effect commit together":                                 "handler=plain poison-queue=on early-commits=on backlog= " + noFaults,
	"A failed run commits nothing":                                     "handler=plain plugin-middleware=on poison-queue=on errors=on backlog=",
	"An instance starts no event that it can no longer ack":            "delivery=keyed handler=plain rebalances=on slow-events=on errors=on backlog=",
	"A deployment cuts no handler short":                               deploying + "handler=plain|batch|ordered",
	"No run commits part of an event":                                  slipping + "writes-without-context=on overlapping-transactions=on commits-as-sql=on",
	"A Timeout reruns no handler that has finished":                    noFaults + noFlaws + "timeout=first|last outlasts-timeout=on handler=plain call= backlog= long-run= long-outage=",
	"A goroutine's late write follows the outcome of its run":          "late-writes=on errors=on refused-commits=on backlog= long-run= long-outage=",
	"No payment is made twice":                                         "call=repeat bad-provider=on backlog=",
	"An effect has the receipt of its payment":                         "call=plain backlog=",
	"The observer learns of each request to the provider once":         "call=plain|repeat|find bad-provider=on bad-database=on database-outages=on restarts=on backlog= long-run= long-outage=",
	"A deployment leaves no uncertain call":                            "call=plain poison-queue=on parking= bad-provider= restarts=on rebalances=on delivery=serial two-handlers=on backlog= crashes= bad-database= lag=",
	"Repeat and Find settle a call without a person":                   "call=repeat|repeat|find bad-provider=on backlog=",
	"Each ack needs a commit, a duplicate, parking or a dead letter":   pausing + noFaults + "restarts=on delivery=keyed parking= poison-queue= outer-retry=on retries= short-hold= unavailable=on bad-events=on permanent-errors=on premature-events=on refused-commits=on two-handlers= backlog=",
	"Only the committed run publishes and runs AfterCommit":            "outbox=plain one-publisher=on errors=on own-rollbacks=on after-commit=on backlog=",
	"No returned message is lost":                                      "handler=plain returns=on failing-middleware=on poison-queue=on outer-retry=",
	"Returned messages keep their order":                               noFlaws + "handler=plain returns=on several-messages=on failing-middleware=on poison-queue= outbox= call= backlog= long-run= long-outage=",
	"No message of the outbox is lost":                                 "outbox=plain one-publisher=on ignores-errors=on restarts=on",
	"A delayed message is never early":                                 delaying + noFaults + "handler=plain returns=on one-publisher=on",
	"A delayed message is never lost":                                  delaying + "handler=plain returns=on one-publisher=on bad-database=on cuts=on lost-commits=on crashes=on",
	"A shutdown forwards its messages or logs that they stay":          "outbox=plain|keyed one-publisher=on restarts=on bad-publisher=on backlog=",
	"No returned message stays stored":                                 "handler=plain returns=on failing-middleware=on poison-queue= outer-retry= broker-drops=on next-handler= outbox=",
	"A message leaves as the handler made it":                          "handler=plain returns=on encrypting-publisher=on bad-publisher=on",
	"Each message takes effect once in the next handler":               "outbox=plain returns= several-messages=on next-handler=on",
	"A message has an event ID and the ordering key of its event":      noFaults + "asks-middleware=on outbox=keyed shutdown-forwards= returns=on several-messages=on next-handler=on backlog= long-run= long-outage=",
	"AfterCommit and the observer learn of a commit once":              "handler=plain after-commit=on bad-database=on lost-commits=on",
	"With parking, no event becomes a dead letter":                     "parking=ordered poison-queue=on bad-events=on permanent-errors=on backlog=",
	"A healthy event needs no person":                                  "handler=plain parking= poison-queue=on retries= outer-retry= errors=on panics=on sql-errors=on backlog=",
	"A twin is noticed":                                                "handler=batch delivery=competing parking= poison-queue=on conflicts=on two-handlers=on two-instances= call= backlog= " + noFaults + noFlaws,
	"Only a twin is a conflict":                                        "parking= poison-queue=on duplicates=on",
	"A twin does not overtake its parked original":                     "delivery=serial parking=ordered retries=0 conflicts=on errors=on panics=on sql-errors=on unavailable=on bad-events=on permanent-errors=on premature-events=on backlog=",
	"Only a person drops an event":                                     "parking=ordered permanent-errors=on bad-events=on backlog=",
	"A dropped event takes no effect":                                  "parking=ordered parking-limit=on discard=on bad-events=on errors=on lost-acks=on duplicates=on rebalances=on backlog=",
	"A corrected event takes effect as corrected":                      "parking=ordered correct=on bad-events=on permanent-errors=on backlog=",
	"A discarded ordering key loses exactly the events that were seen": "handler=plain delivery=keyed parking=ordered parking-limit= discard-key=on bad-events=on permanent-errors=on premature-events=on discard= correct= skip= backlog= long-run= long-outage= " + noFaults,
	"A handler that has stopped for a pause runs no event":             pausing + "with-pause= handler=plain delivery=keyed lag= pool= parking= poison-queue= short-hold= call=repeat bad-provider=on bad-publisher= long-outage=on slow-events=on two-handlers= two-instances= left-out= outbox= returns= backlog= " + noFaults + noFlaws,
	"A pause is not logged as an error":                                pausing + "with-pause=on two-handlers= outbox= returns= backlog= " + noFaults + noFlaws,
	"The events of an ordering key take effect in order":               "handler=ordered delivery=keyed parking=ordered bad-events=on permanent-errors=on backlog=",
	"The outbox keeps the order of an ordering key":                    "outbox=keyed delivery=keyed parking= bad-publisher=on",
	"The outbox keeps the order of commits":                            "outbox=plain delivery=competing",
	"The outbox keeps the order within a transaction":                  delaying + noFaults + noFlaws + "several-messages=on handler=batch delivery=competing",
	"Nothing is left in the outbox":                                    "outbox=plain next-handler= several-messages= backlog=",
	"A handler sees the earlier events of its ordering key":            "store=pgx server= isolation= pool= handler=ordered delivery=keyed parking= reads=on backlog=on lag=on hot-rows= call= duplicates= bad-database=",
	"A message without an ID reaches a person":                         "poison-queue=on missing-ids=on",
	"A message that gets its ID from a correction takes effect once":   "handler=plain returns=on parking=unordered parking-limit= missing-ids=on correct=on discard= skip= two-handlers= conflicts= call= retention= bad-publisher= hanging-publisher=on crashes=on restarts=on two-instances= rebalances= lost-acks= bad-database= " + noFlaws,
	"Hot rows count each effect once":                                  "hot-rows=on savepoints=on",
	"Parking counts its events":                                        "parking=ordered parking-limit= errors=on bad-events=on backlog=",
	"A history lists exactly the steps of its ordering key":            "asks-middleware=on outbox= parking=ordered|unordered discard=on bad-events=on permanent-errors=on call=plain two-handlers=on long-run= long-outage=",
	"A handler that is left out gets each event at least once":         "left-out=on errors=on panics=on backlog=",
	"A handler that is left out has no claims and nothing parked":      "left-out=on parking=",
	"A restart is not taken for a rename":                              "restarts=on",
	"An instance at rest is healthy":                                   "bad-database=on database-outages=on restarts= crashes=",
	"No mistake in the wiring is reported":                             "outbox=plain several-messages=on",
	comesToRest:                                                        "parking=ordered permanent-errors=on bad-events=on backlog=",
	shutsDownInTime:                                                    "handler=plain returns=on bad-publisher=on long-outage=on restarts=on short-hold= bad-database= bad-provider= parking=",
	keepsNoConnection:                                                  "pool= outbox= parking=",
}

// furtherAims lead to other code that can break a rule. They leave more to chance, so each gets three times as many seeds.
var furtherAims = map[string][]string{
	// The connection breaks while the answer of a call is saved.
	"A deployment leaves no uncertain call": {"call=plain bad-provider= parking= poison-queue=on bad-database=on cuts=on lost-commits=on crashes= backlog="},
	// The rule's main aim mostly draws Repeat.
	"Repeat and Find settle a call without a person": {"call=find bad-provider=on backlog="},
	"No message of the outbox is lost": {
		// The person discards another topic's waiting and delayed messages.
		delaying + noFaults + noFlaws + "discard-topic=on two-handlers=",
		// The person sets messages aside and resends them.
		repairingOutbox + noFlaws + "outbox=plain|keyed two-handlers=",
	},
	// The person corrects messages in place.
	"The outbox keeps the order of commits": {repairingOutbox + noFaults + noFlaws + "outbox=plain|keyed set-aside= set-topic-aside= two-handlers="},
	"No run commits part of an event": {
		// The handler swallows an error of the outbox.
		slipping + noFaults + "outbox=plain|keyed messages-without-context=on rejected-messages=on repeated-ids=on",
		// The handler swallows the error of a write that its Timeout has refused.
		slipping + noFaults + "timeout=first|last writes-after-timeout=on two-handlers=",
		// The handler swallows the end of its context. A batch has its own code for that.
		deploying + "handler=plain|batch|ordered delivery=keyed backlog=",
	},
	// The handler acks before it fails, or before its commit does.
	"Each ack needs a commit, a duplicate, parking or a dead letter": {
		"handler=plain early-acks=first|last errors=on refused-commits=on two-handlers= call= outbox= backlog= long-run= long-outage=",
	},
	// On pgx, package sqlstore has a first and a last round trip of its own.
	"Claim and effect commit together": {"store=sql server= own-rollbacks=on savepoints=on reads= backlog="},
	"No event is lost":                 {"store=sql server= refused-commits=on backlog="},
	"The events of an ordering key take effect in order": {
		// A batch has events of a parked ordering key behind those of others.
		parkingBatches + "backlog=on bad-events=on permanent-errors=on premature-events=on errors=on",
		// An event leaves its batch while an earlier one is still under way.
		parkingBatches + "backlog= bad-events=on permanent-errors=on slow-events=on errors=on",
		// A batch begins during a COMMIT that is then refused, which SQLite's single lock rules out.
		noFaults + noFlaws + parkingBatches + "store=pgx|sql server= isolation= pool= two-handlers= two-instances= duplicates= conflicts= backlog=on",
	},
}

// A rule that cannot fail proves nothing. So each has a mutant of the library, which must break it within its aimed seeds:
//
//	make test-long PARTS=mutants MUTANTS=TestRules
func TestRules(t *testing.T) {
	t.Parallel()
	rules := slices.Concat(slices.Collect(maps.Keys(eventRules)), slices.Collect(maps.Keys(serviceRules)), []string{comesToRest, shutsDownInTime, keepsNoConnection})
	require.ElementsMatch(t, rules, slices.Collect(maps.Keys(aims)))
	require.Subset(t, rules, slices.Collect(maps.Keys(furtherAims)))
	mutants := string(must(os.ReadFile("../mutants/mutants.txt")))
	for _, rule := range slices.Sorted(slices.Values(rules)) {
		t.Run(rule, func(t *testing.T) {
			t.Parallel()
			require.Positive(t, strings.Count(mutants, " "+t.Name()+" "), "mutants.txt has no line for this rule")
			playAimed(t, *aimedSeeds, aims[rule])
			for _, aim := range furtherAims[rule] {
				playAimed(t, 3**aimedSeeds, aim)
			}
		})
	}
}

func playAimed(t *testing.T, seeds uint64, aim string) {
	t.Helper()
	// Pauses and delays make a seed longer, and a discard or a final failure takes events away from the rule. Statement rollback
	// and a careless handler change the round trips that some seeds aim at.
	playAll(t, *firstSeed, seeds, "store=sqlite with-pause= pause= delays= discard-key= run-first= broker-refusals= discard-topic= statement-rollback= final-failure= "+noCarelessness+aim, new(pairs))
}
