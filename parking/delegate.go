package parking

import (
	"fmt"
	"strings"

	"github.com/ThreeDotsLabs/watermill/message"
)

// delegate passes every method other than Subscribe on to the broker's subscriber.
type delegate struct {
	// inner may be nil, since that mistake isn't reported until Subscribe.
	inner message.Subscriber
}

// SubscribeInitialize implements [message.SubscribeInitializer]. It does nothing if the broker's
// subscriber doesn't implement that interface.
func (d delegate) SubscribeInitialize(topic string) error {
	if initializer, ok := d.inner.(message.SubscribeInitializer); ok {
		return initializer.SubscribeInitialize(topic)
	}
	return nil
}

// Close implements [message.Subscriber].
func (d delegate) Close() error {
	if d.inner == nil {
		return nil
	}
	return d.inner.Close()
}

// String returns the name that the router would give the broker's subscriber, so that enabling
// parking doesn't change the labels of Watermill's metrics.
func (d delegate) String() string {
	if stringer, ok := d.inner.(fmt.Stringer); ok {
		return stringer.String()
	}
	return strings.TrimPrefix(fmt.Sprintf("%T", d.inner), "*")
}
