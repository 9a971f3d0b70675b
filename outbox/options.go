package outbox

import (
	"fmt"
	"regexp"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency"
)

// Option configures [New] and [Migrate]. Give the same options to both.
type Option func(*config)

type config struct {
	schema, name string
	// key is a pointer, so that released types stay comparable.
	key *func(topic string, msg *message.Message) string
}

// WithSchema names the schema of the table on PostgreSQL, or its database on MySQL. The default is the first schema of the search
// path at the time of the call, or the database in the pool's address.
func WithSchema(name string) Option { return func(c *config) { c.schema = name } }

// WithName gives the outbox a table of its own, idempotency_NAME_outbox. Each publisher needs its own outbox, because
// [Outbox.Forward] sends all messages of a table to one.
//
// A name has up to 32 lowercase letters, digits and underscores. The default is "", with the table idempotency_outbox. If you
// change the name, keep forwarding the old outbox until it is empty.
func WithName(name string) Option { return func(c *config) { c.name = name } }

// WithKey makes [Outbox.Forward] publish up to 128 keys at once, each in order. A message that is refused or hangs holds up only
// its key. By default, all messages have one order, and each takes a round trip to the broker.
//
// Forward calls fn with stored messages, so fn may depend only on topic, UUID, metadata and payload. A key spans topics, and ""
// is a key like any other. The publisher must be safe for concurrent use.
func WithKey(fn func(topic string, msg *message.Message) string) Option {
	return func(c *config) { c.key = &fn }
}

// A valid name needs no quotes, and no server folds its case or shortens the names that derive from it.
var validName = regexp.MustCompile(`^[a-z0-9_]{0,32}$`)

func newConfig(opts []Option) (c config, err error) {
	for _, opt := range opts {
		opt(&c)
	}
	if !validName.MatchString(c.name) {
		err = fmt.Errorf("%w: invalid name %q; use up to 32 of a-z, 0-9 and _", idempotency.ErrSetup, c.name)
	}
	return c, err
}

// table returns the table's name, with the outbox's name in the middle. At the end, names such as "lease" and "pkey" would
// collide with parts of another outbox.
func (c config) table() string {
	if c.name == "" {
		return "idempotency_outbox"
	}
	return "idempotency_" + c.name + "_outbox"
}
