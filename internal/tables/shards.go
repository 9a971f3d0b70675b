package tables

import (
	"cmp"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"net/url"
	"slices"
	"strconv"
	"strings"

	"github.com/ThreeDotsLabs/watermill/message"
)

// Sharding says how tables with a shard key are spread over Vitess.
type Sharding struct {
	// ShardKey is that of [Config].
	ShardKey *func(msg *message.Message) string
	// Keyspace is empty on plain MySQL. Vindex is the type of the primary vindex, and empty unless the keyspace is sharded.
	Keyspace, Vindex string
}

// maxShardKey is the size of the column. Escaping makes a key up to three times as long, which event_id has room for.
const maxShardKey = 255

// numericVindexes are the types that map only numbers.
var numericVindexes = []string{"hash", "numeric", "numeric_static_map", "reverse_bits"}

// Suffix returns the end of a message's event ID. The result is stored.
func (s *Sharding) Suffix(msg *message.Message) (string, error) {
	// A store for operators has no function. Its claims fail, which holds the message instead of refusing it.
	if s.ShardKey == nil {
		return "@", nil
	}
	shardKey := (*s.ShardKey)(msg)
	switch {
	case shardKey == "":
		return "", errors.New("the function of WithShardKey found none; set it in the producer")
	case len(shardKey) > maxShardKey:
		return "", fmt.Errorf("it has %d bytes; the limit is %d", len(shardKey), maxShardKey)
	}
	// This vindex maps a negative number by its bits, but refuses its text.
	if n, err := strconv.ParseInt(shardKey, 10, 64); err == nil && n < 0 && s.Vindex == "hash" {
		shardKey = strconv.FormatUint(uint64(n), 10) //nolint:gosec // The bits are wanted.
	}
	if slices.Contains(numericVindexes, s.Vindex) {
		if n, err := strconv.ParseUint(shardKey, 10, 64); err != nil || strconv.FormatUint(n, 10) != shardKey {
			return "", fmt.Errorf("a vindex of type %s cannot take %q; use a decimal number without leading zeros", s.Vindex, shardKey)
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

// shardKeyMark stands for the shard key of the event ID, which is the second argument.
const shardKeyMark = "{shardKey}"

// PlainID is the SQL for an event ID without its shard key.
const PlainID = `left(event_id, length(event_id) - length(substring_index(event_id, '@', -1)) - 1)`

// marks add the shard key to statements of MySQL about one event, so that vtgate sends them to one shard. If s is nil, they add nothing.
func (s *Sharding) marks() Marks {
	marks := Marks{
		"shardColumn": "shard_key, ",
		"shardValue":  shardKeyMark + ", ",
		"onShard":     "{arg}shard_key = " + shardKeyMark + " and ",
		"ifSharded":   "{arg}",
	}
	if s == nil {
		for name := range marks {
			marks[name] = ""
		}
	}
	return marks
}

// EachShard calls do for each shard of tables with a shard key, because vtgate cannot plan MySQL's statements about many events. It
// goes on if a shard is down. It lists the shards anew each time, because they may have been split or merged.
func (t *Tables) EachShard(ctx context.Context, do func(shard *Tables) error) error {
	keyspace := t.Sharding.Keyspace
	if keyspace == "" {
		return do(t)
	}
	names, err := t.ReadTexts(ctx, "show vitess_shards")
	names = slices.DeleteFunc(names, func(name string) bool { return !strings.HasPrefix(name, keyspace+"/") })
	if err != nil || len(names) == 0 {
		return Describe("list the shards of "+keyspace, cmp.Or(err, errors.New("vtgate knows none")))
	}
	for _, name := range names {
		err = errors.Join(err, do(t.at(name)))
	}
	return err
}

// AllShards returns tables whose statements go to all shards at once, or nil outside of a keyspace with a shard key.
func (t *Tables) AllShards() *Tables {
	if t.Sharding == nil || t.Sharding.Keyspace == "" {
		return nil
	}
	return t.at(t.Sharding.Keyspace + "[-]")
}

// at returns the tables of one target of vtgate. They must insert nothing, because no vindex would place the rows.
func (t *Tables) at(target string) *Tables {
	return &Tables{Dialect: t.Dialect, Schema: t.Schema, Access: t.Access, Logger: t.Logger, target: target}
}

// onTarget runs do while the session leads to the target, if there is one. After an error, the caller must discard the connection.
func (t *Tables) onTarget(ctx context.Context, conn *sql.Conn, do func(conn *sql.Conn) error) error {
	if t.target == "" {
		return do(conn)
	}
	var home sql.NullString
	err := conn.QueryRowContext(ctx, "select database()").Scan(&home)
	if err == nil {
		_, err = conn.ExecContext(ctx, "use `"+t.target+"`")
	}
	if err == nil {
		err = do(conn)
	}
	if err != nil {
		return fmt.Errorf("shard %s: %w", t.target, err)
	}
	if _, err := conn.ExecContext(ctx, "use `"+cmp.Or(home.String, "@primary")+"`"); err != nil {
		t.Discard(conn)
	}
	return nil
}
