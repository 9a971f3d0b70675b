package tables

import (
	"errors"
	"fmt"
	"net/url"
	"slices"
	"strconv"
	"strings"

	"github.com/ThreeDotsLabs/watermill/message"
)

// maxShardKey is the size of the column. Escaping makes a key up to three times as long, which event_id has room for.
const maxShardKey = 255

// numericVindexes are the types that map only numbers.
var numericVindexes = []string{"hash", "numeric", "numeric_static_map", "reverse_bits"}

// Suffix returns the end of a message's event ID. The result is stored.
func (s *Sharded) Suffix(msg *message.Message) (string, error) {
	// A store for operators has no function. Its claims fail, which holds the message instead of refusing it.
	if s.shardKey == nil {
		return "@", nil
	}
	shardKey := (*s.shardKey)(msg)
	switch {
	case shardKey == "":
		return "", errors.New("the function of WithShardKey found none; set it in the producer")
	case len(shardKey) > maxShardKey:
		return "", fmt.Errorf("it has %d bytes; the limit is %d", len(shardKey), maxShardKey)
	}
	// This vindex maps a negative number by its bits, but refuses its text.
	if n, err := strconv.ParseInt(shardKey, 10, 64); err == nil && n < 0 && s.vindex.kind == "hash" {
		shardKey = strconv.FormatUint(uint64(n), 10) //nolint:gosec // The bits are wanted.
	}
	if slices.Contains(numericVindexes, s.vindex.kind) {
		if n, err := strconv.ParseUint(shardKey, 10, 64); err != nil || strconv.FormatUint(n, 10) != shardKey {
			return "", fmt.Errorf("a vindex of type %s cannot take %q; use a decimal number without leading zeros", s.vindex.kind, shardKey)
		}
	}
	return "@" + url.QueryEscape(shardKey), nil
}

// ShardKeyOf returns the shard key at the end of an event ID, and reports whether there is one. Otherwise it returns a key that all
// vindexes accept.
func ShardKeyOf(eventID string) (shardKey string, ok bool) {
	at := strings.LastIndexByte(eventID, '@')
	shardKey, err := url.QueryUnescape(eventID[at+1:])
	if at < 0 || err != nil || shardKey == "" {
		return "0", false
	}
	return shardKey, true
}
