package swarm

import (
	"encoding/json"
	"fmt"
	"regexp"
	"slices"
	"time"

	"github.com/watermill-idempotency/idempotency/parking"
)

// This file follows the command discard-key.

var keyToken = regexp.MustCompile(`(?m)^ +token +(\S+)$`)

// discardKey discards a parked event with all that wait behind it. Events come and go meanwhile, so it lists them around each command.
func (p *person) discardKey(*feature) {
	before := p.parkedEvents()
	choices := slices.DeleteFunc(slices.Clone(before), func(e parking.Event) bool { return e.Behind == 0 })
	if p.below(discardKey, 4) == 0 {
		choices = before
	}
	if len(choices) == 0 {
		return
	}
	first := choices[p.below(discardKey, len(choices))]
	subject, number := subjectOf(first), fmt.Sprint("+", first.ID)
	args, seen, present := []string{first.SubscriberID, number}, before, before
	if p.below(discardKey, 2) == 0 {
		output, _ := p.execute(p.t.Context(), "", subject, "parked", number)
		if token := keyToken.FindStringSubmatch(output); token != nil {
			args, seen = append(args, "--token", token[1]), p.parkedEvents()
			<-time.After(p.upTo(discardKey, 10*p.unit))
			present = p.parkedEvents()
		}
	}
	earlier := len(p.keyDiscards(first.SubscriberID))
	hasSucceeded := p.command(subject, "discard-key", args...)
	discarded := p.keyDiscards(first.SubscriberID)[earlier:]
	for _, other := range discarded {
		p.noteDropped(other)

		// Without a token, the command also covers what was parked after the list was read. The audit log has only event IDs, so
		// it can't tell such a twin from the listed original.
		listed := countCopies(present, other)
		sent := p.eventOf(other)
		mayBeLateTwin := listed == 1 && sent != nil && sent.hasTwin() && !slices.Contains(args, "--token")
		if listed > 0 && countCopies(lineFrom(first, seen), other) == 0 && !mayBeLateTwin {
			p.note(p.name, misdiscarded, other, "was not seen behind "+subject)
		}
	}
	// If the event has turned out to be a conflict meanwhile, no other waits behind it any more.
	first.IsAside = first.IsAside || slices.ContainsFunc(present, func(e parking.Event) bool { return e.ID == first.ID && e.IsAside })
	for _, e := range p.parkedEvents() {
		if hasSucceeded && slices.ContainsFunc(lineFrom(first, before), func(old parking.Event) bool { return old.ID == e.ID }) {
			p.note(p.name, misdiscarded, subjectOf(e), "stays, but was seen behind "+subject)
		}
	}
	if len(discarded) > 1 {
		p.use(discardKey)
	}
}

func countCopies(events []parking.Event, subject string) (count int) {
	for _, e := range events {
		if subjectOf(e) == subject {
			count++
		}
	}
	return count
}

// lineFrom returns first, and the events that wait behind it.
func lineFrom(first parking.Event, events []parking.Event) []parking.Event {
	return slices.DeleteFunc(slices.Clone(events), func(e parking.Event) bool {
		isBehind := e.ID > first.ID && e.SubscriberID == first.SubscriberID && e.Key == first.Key && e.Key != "" && !e.IsAside && !first.IsAside
		return e.ID != first.ID && !isBehind
	})
}

// keyDiscards returns the subjects that discard-key has put on record, oldest first. An event that it drops without a record breaks
// the rule that only a person drops one.
func (p *person) keyDiscards(handler string) (subjects []string) {
	var changes []struct{ Action, EventID string }
	check(json.Unmarshal([]byte(must(p.execute(p.t.Context(), "", "", "changes", "--json", handler))), &changes))
	for _, c := range slices.Backward(changes) {
		if c.Action == "discard-key" {
			subjects = append(subjects, handler+"/"+c.EventID)
		}
	}
	return subjects
}

func subjectOf(e parking.Event) string { return e.SubscriberID + "/" + e.EventID }
