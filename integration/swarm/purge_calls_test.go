package swarm

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"
)

// Few random seeds purge calls while a dead letter still needs one.
func TestPurgeCalls(t *testing.T) {
	t.Parallel()
	playAimed(t, 3+3**aimedSeeds, "purge-calls=on call=plain|find retention= early-commits= backlog= long-outage=")
}

// makePastPayments leaves two records that are older than the age of purge-calls. Nothing needs the first. The events of the second
// became dead letters a day after their call, and the traffic replays them.
func (r *run) makePastPayments() {
	const day = 24 * time.Hour
	record := func(payment string, age time.Duration) {
		check(r.person.exec(r.t.Context(), fmt.Sprintf("insert into idempotency_call values ('pay', '%[1]s', '%[2]s', '%[2]s', %[3]s, 1, '', %[3]s, null, null, null)",
			payment, strconv.Quote(payment), r.ago(age))))
	}
	record("past", 100*day)

	// The retention would delete the failures. A claim that is later withdrawn or forgotten ends a failure too early.
	events := slices.DeleteFunc(slices.Clone(r.events), func(e *event) bool { return e.payment == "" })
	if len(events) == 0 || slices.ContainsFunc([]*feature{retention, earlyCommits, finalFailure}, r.has) {
		return
	}
	payment := events[len(events)-1].payment
	record(payment, 30*day)
	r.book("pay/"+payment, payment)
	for _, e := range slices.DeleteFunc(events, func(e *event) bool { return e.payment != payment }) {
		for _, handler := range r.handlers {
			check(r.person.exec(r.t.Context(), fmt.Sprintf("insert into idempotency_failure values ('%s', '%s', '', 'failed', 'past', %s, 1, null)",
				handler, e.id, r.ago(29*day))))
		}
	}
}

func (p *person) purgeCalls(*feature) {
	output, err := p.execute(p.t.Context(), "", "", "purge-calls", "pay", "--older-than=7d")
	if err == nil && strings.HasPrefix(output, "Deleted") && !strings.HasPrefix(output, "Deleted 0") {
		p.use(purgeCalls)
	}
}
