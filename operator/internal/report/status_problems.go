package report

import "slices"

// problemKind says what has gone wrong. Scripts depend on its values, which appear in status --json.
// The help of the status command lists each kind with its threshold, so keep that up to date.
type problemKind string

const (
	problemDatabase      problemKind = "database-unreachable"
	problemFinalFailures problemKind = "final-failures"
	problemFailed        problemKind = "failed"
	problemUncertainCall problemKind = "uncertain-call"
	problemUnpublished   problemKind = "unpublished"
	problemOutbox        problemKind = "outbox"
	problemSetAside      problemKind = "set-aside"
	problemParkedMany    problemKind = "parked-many"
	problemParkedLong    problemKind = "parked-long"
	problemParkedStuck   problemKind = "parked-stuck"
	problemUnserved      problemKind = "parked-unserved"
	problemParkingFull   problemKind = "parking-full"
	problemPause         problemKind = "pause"
	problemTrigger       problemKind = "leftover-trigger"
	problemReplay        problemKind = "replay"
	problemQuiet         problemKind = "quiet"
)

// Problem counts the things of one kind that need attention in one place.
type Problem struct {
	Kind problemKind

	// Name is that of the handler, call or outbox. It's empty for the database as a whole.
	Name string `json:",omitempty"`

	Count int
}

// problemList has one entry for each kind and name.
type problemList []Problem

func (l *problemList) add(kind problemKind, name string, count int) {
	if count == 0 {
		return
	}

	for i, existing := range *l {
		if existing.Kind == kind && existing.Name == name {
			(*l)[i].Count += count
			return
		}
	}
	*l = append(*l, Problem{Kind: kind, Name: name, Count: count})
}

func (l problemList) total() int {
	total := 0
	for _, p := range l {
		total += p.Count
	}
	return total
}

// Problems lists the things that won't resolve on their own. Both headlines and status --json come
// from this list, so that they can't disagree.
func (s *Status) Problems() problemList {
	var list problemList
	if s.IsUnreachable {
		list.add(problemDatabase, "", 1)
	}

	for _, f := range s.Floods {
		list.add(problemFinalFailures, f.SubscriberID, f.Events)
	}
	for _, f := range slices.Concat(s.Failed, s.Dropped) {
		list.add(problemFailed, f.SubscriberID, 1)
	}
	for _, c := range s.UncertainCalls {
		list.add(problemUncertainCall, c.Name, 1)
	}
	for _, event := range s.Unpublished {
		list.add(problemUnpublished, event.SubscriberID, 1)
	}
	for _, box := range Filter(s.Outboxes, Outbox.needsAttention) {
		list.add(problemOutbox, box.Name, 1)
	}
	for _, box := range s.Outboxes {
		list.add(problemSetAside, box.Name, int(box.SetAside))
	}

	s.addParkingProblems(&list)

	for _, replay := range s.Replays {
		list.add(problemReplay, replay.SubscriberID, 1)
	}
	for _, paused := range s.Pauses {
		// Pauses are meant to last until the replay has ended.
		if len(s.Replays) == 0 && (paused.IsBeingIgnored() || paused.isLong()) {
			list.add(problemPause, paused.SubscriberID, 1)
		}
	}
	list.add(problemTrigger, "", len(s.LeftoverTriggers))
	for _, sub := range s.Quiet() {
		if !sub.isUsuallyIdle {
			list.add(problemQuiet, sub.SubscriberID, 1)
		}
	}
	return list
}

func (s *Status) addParkingProblems(list *problemList) {
	for _, stats := range s.ParkingStats {
		if !stats.IsServed {
			// No instance is running to retry any of these events.
			list.add(problemUnserved, stats.Name, int(stats.Events))
			continue
		}

		list.add(problemParkedStuck, stats.Name, int(stats.Stuck))
		if stats.IsFull {
			list.add(problemParkingFull, stats.Name, 1)
		}
	}

	for _, backlog := range s.backlogs {
		kind := problemParkedLong
		if backlog.isFailing {
			kind = problemParkedMany
		}
		list.add(kind, backlog.name, backlog.events)
	}
}
