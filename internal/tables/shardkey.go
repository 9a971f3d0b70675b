package tables

import (
	"net/url"
	"strings"
)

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
