package kafkamessage

import (
	"slices"

	"github.com/IBM/sarama"
)

// cloneRecord returns a deep copy of a record. Use it for any record that's kept for a while,
// because the original points into its batch and would keep all of that batch in memory.
func cloneRecord(record *sarama.ConsumerMessage) *sarama.ConsumerMessage {
	clone := *record
	clone.Key = slices.Clone(record.Key)
	clone.Value = slices.Clone(record.Value)
	clone.Headers = slices.Clone(record.Headers)
	for i, header := range record.Headers {
		clone.Headers[i] = &sarama.RecordHeader{Key: slices.Clone(header.Key), Value: slices.Clone(header.Value)}
	}
	return &clone
}

// recordSize returns the number of bytes in a record's key, value and headers.
func recordSize(record *sarama.ConsumerMessage) int {
	size := len(record.Key) + len(record.Value)
	for _, header := range record.Headers {
		size += len(header.Key) + len(header.Value)
	}
	return size
}

// headerValue returns the value of the last header with the given name, or nil if there is none.
func headerValue(record *sarama.ConsumerMessage, name string) []byte {
	for _, header := range slices.Backward(record.Headers) {
		if string(header.Key) == name {
			return header.Value
		}
	}
	return nil
}
