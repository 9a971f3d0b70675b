package outbox

import "time"

// Forwarding takes about the same number of statements for one message as for a hundred. A
// forwarder that has caught up with its table therefore pauses to let new messages accumulate, even
// if a few have already arrived. In light traffic, the [commitWaker] cuts that pause short.
const (
	// busyPollInterval replaces pollInterval in heavy traffic, where a shorter pause is enough to
	// gather a worthwhile batch.
	busyPollInterval = 60 * time.Millisecond

	// busyMessages is how many messages a pass has to find for traffic to count as heavy.
	busyMessages = 20
)

// nextPassAt returns when to look for new messages, after a pass over the table that began at
// startedAt and found the given number of messages. The interval includes the time that the pass
// took, so a forwarder that can barely keep up never pauses.
func nextPassAt(startedAt time.Time, messages int) time.Time {
	if messages >= busyMessages {
		return startedAt.Add(busyPollInterval)
	}
	return startedAt.Add(pollInterval)
}
