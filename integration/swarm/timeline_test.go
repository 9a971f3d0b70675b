package swarm

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/testkit/operatortest"
)

// This file compares what the command event lists for each ordering key with the keys of the traffic.

// fact is a claim, a parked event or a call.
type fact struct {
	kind string
	// subject is that of an event, or the payment of a call.
	subject string
	// number is that of a parked event.
	number int64
}

// place says in which history a fact belongs.
type place struct {
	// key is empty if the run doesn't know it, and any one history will do.
	key        string
	isOptional bool
}

// findWrongTimeline reads the histories only in the calm, while events are still parked, and after the shutdown.
func (s *snapshot) findWrongTimeline() (string, []string) {
	if !s.has(asksMiddleware) || s.isRepaired.Load() && len(s.instances) > 0 {
		return "", nil
	}

	// listed has the ordering key of each step that shows a fact.
	listed, isCut := map[fact][]string{}, false
	for _, key := range s.orderingKeys() {
		pages, err := operatortest.ReadHistory(s.t.Context(), s.person.store, key)
		if err != nil {
			return fmt.Sprint("the history of ", key, ": ", err), nil
		}

		stock := 0
		for _, page := range pages {
			for _, step := range page.Steps {
				f, isFact := factOf(step)
				switch e := s.eventOf("/" + step.EventID); {
				case !isFact:
				case step.SubscriberID == stockHandler:
					stock++
				case f.kind == "call" && (e == nil || e.key != key || e.payment != f.subject):
					return fmt.Sprintf("the history of %s says that %s has made the call", key, step.EventID), []string{f.subject}
				default:
					listed[f] = append(listed[f], key)
				}
			}
			isCut = isCut || isCutShort(page)
		}
		if want := s.countStock(key); stock != want {
			return fmt.Sprintf("the history of %s has %d of the next handler's %d claims", key, stock, want), nil
		}
	}

	places := s.places(isCut)
	for f, keys := range listed {
		if p, exists := places[f]; !exists || len(keys) > 1 || p.key != "" && p.key != keys[0] {
			return fmt.Sprintf("%v is in the histories %q (exists: %t, key: %q)", f, keys, exists, p.key), []string{f.subject}
		}
	}
	for f, p := range places {
		if listed[f] == nil && !p.isOptional {
			return fmt.Sprintf("%v is in no history (key: %q)", f, p.key), []string{f.subject}
		}
	}
	return "", nil
}

func (s *snapshot) orderingKeys() []string {
	keys := map[string]bool{}
	for _, e := range s.events {
		keys[e.key] = true
	}
	return slices.Sorted(maps.Keys(keys))
}

func factOf(step operatortest.Step) (_ fact, isFact bool) {
	subject := step.SubscriberID + "/" + step.EventID
	switch step.Kind {
	case "call":
		return fact{kind: step.Kind, subject: strings.TrimPrefix(step.Call, "pay/")}, true
	case "parked":
		return fact{kind: step.Kind, subject: subject, number: step.Number}, true
	case "processed", "discarded", "skipped":
		return fact{kind: step.Kind, subject: subject}, true
	default:
		// The claim of an OnFinalFailure callback is a failure that has finished.
		return fact{kind: "processed", subject: subject}, step.Kind == "failed" && step.Progress == "finished"
	}
}

// isCutShort reports whether a page admits that it lists only the first unfinished steps.
func isCutShort(page operatortest.HistoryPage) bool {
	const maxListed = 20
	return slices.ContainsFunc(page.Steps, func(step operatortest.Step) bool { return step.Behind >= maxListed }) ||
		slices.ContainsFunc(page.Gaps, func(gap string) bool { return strings.HasPrefix(gap, "Only the first") })
}

// countStock counts the next handler's effects, since the run doesn't know the event IDs of its messages.
func (s *snapshot) countStock(key string) (count int) {
	for _, c := range s.courses {
		if c.key == key {
			count += len(c.stock)
		}
	}
	return count
}

// places takes the facts from the tables, but never their ordering keys.
func (s *snapshot) places(isCut bool) map[fact]place {
	keyOfSubject := func(subject string) string {
		if e := s.eventOf(subject); e != nil {
			return e.key
		}
		return ""
	}
	places := map[fact]place{}

	claims := "select " + subjectColumn + ", topic from idempotency_claim where subscriber_id in ('" + strings.Join(s.handlers, "', '") + "')"
	for _, row := range s.person.query(claims) {
		subject, topic := row[0], row[1]
		kind := "processed"
		if topic == parked.DiscardedPrefix {
			kind = "skipped"
		} else if strings.HasPrefix(topic, parked.DiscardedPrefix) {
			kind = "discarded"
		}
		// A skip never sees the message, so it knows the key only if a handler has recorded it before.
		places[fact{kind: kind, subject: subject}] = place{key: keyOfSubject(subject), isOptional: kind == "skipped"}
	}

	for _, e := range s.parked {
		places[fact{kind: "parked", subject: subjectOf(e), number: e.ID}] = place{key: keyOfSubject(subjectOf(e)), isOptional: isCut}
	}

	// Events with different keys may ask for one payment. No event of the run has made the past ones.
	column := "key"
	if s.setup[store] == "mariadb" {
		column = "call_key"
	}
	for _, row := range s.person.query("select " + column + " from idempotency_call where begun_at > " + s.ago(7*24*time.Hour)) {
		places[fact{kind: "call", subject: row[0]}] = place{}
	}
	return places
}
