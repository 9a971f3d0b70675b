package amqpmessage

import "time"

// SetStandbyPause changes how long a consumer has for its start. On a busy machine, the default may pass before its first message arrives.
func (s *Subscriber) SetStandbyPause(d time.Duration) { s.standbyPause = d }
