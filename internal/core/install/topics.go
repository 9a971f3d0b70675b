package install

import (
	"sync"
)

// HasSubscription reports whether a handler on any of the middleware's routers is subscribed to
// topic.
func (i *Installer) HasSubscription(topic string) bool {
	return i.topics.has(topic)
}

// topicCounter counts the subscriptions to each topic across all installations of an [Installer].
type topicCounter struct {
	mu            sync.Mutex // guards subscriptions
	subscriptions map[string]int
}

func (c *topicCounter) add(topic string) {
	c.mu.Lock()
	defer c.mu.Unlock()

	c.subscriptions[topic]++
}

func (c *topicCounter) remove(topic string) {
	c.mu.Lock()
	defer c.mu.Unlock()

	c.subscriptions[topic]--
	if c.subscriptions[topic] == 0 {
		delete(c.subscriptions, topic)
	}
}

func (c *topicCounter) has(topic string) bool {
	c.mu.Lock()
	defer c.mu.Unlock()

	return c.subscriptions[topic] > 0
}
