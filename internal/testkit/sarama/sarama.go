// Package sarama stands in for Kafka's client in tests that shouldn't have to compile it. The outbox
// recognizes that client's errors by the names of their package and type.
package sarama

import "strconv"

// KError is an error code from a Kafka broker.
type KError int16

// ErrMessageSizeTooLarge is returned for each message of a batch that exceeds its topic's limit.
const ErrMessageSizeTooLarge KError = 10

// Error implements error.
func (e KError) Error() string {
	return "kafka server: error " + strconv.Itoa(int(e))
}
