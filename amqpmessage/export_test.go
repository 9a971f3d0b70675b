package amqpmessage

import (
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
)

// SetStandbyPause changes how long a consumer has for its start. On a busy machine, the default may pass before its first message arrives.
func (s *Subscriber) SetStandbyPause(d time.Duration) { s.standbyPause = d }

// CallsWaiting returns how many of a publisher's calls are waiting for a channel.
func CallsWaiting(pub message.Publisher) int {
	pool := pub.(*publisher).channels
	pool.mu.Lock()
	defer pool.mu.Unlock()

	return pool.waiting
}
