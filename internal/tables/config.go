package tables

import (
	"database/sql"
	"fmt"
	"log/slog"
	"slices"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/logs"
)

// Config is what users choose. It has pointers to functions and maps, so that released types stay comparable.
type Config struct {
	Schema string
	// ForOperators says that the store writes no claims.
	ForOperators  bool
	RequireLatest bool
	ShardKey      *func(msg *message.Message) string
	// Logger is nil for the default.
	Logger watermill.LoggerAdapter

	levels     *map[string]sql.IsolationLevel
	hasEmptyID bool
	outboxes   *[]string
}

// Log returns the logger for lines of the start.
func (c *Config) Log() *slog.Logger { return logs.To(c.Logger) }

// AddOutbox is the option WithOutboxMigration.
func (c *Config) AddOutbox(name string) {
	names := append(c.Outboxes(), name)
	c.outboxes = &names
}

// Outboxes returns the names of WithOutboxMigration.
func (c *Config) Outboxes() []string {
	if c.outboxes == nil {
		return nil
	}
	return *c.outboxes
}

// NameLevel is the option WithIsolation.
func (c *Config) NameLevel(level sql.IsolationLevel, subscriberIDs []string) {
	if c.levels == nil {
		c.levels = &map[string]sql.IsolationLevel{}
	}
	c.hasEmptyID = c.hasEmptyID || slices.Contains(subscriberIDs, "")
	if len(subscriberIDs) == 0 {
		subscriberIDs = []string{""}
	}
	for _, id := range subscriberIDs {
		(*c.levels)[id] = level
	}
}

// NamedLevels returns the levels of WithIsolation by subscriber ID. The empty ID stands for all other subscribers.
func (c *Config) NamedLevels() (map[string]sql.IsolationLevel, error) {
	if c.levels == nil {
		return nil, nil
	}
	if c.hasEmptyID {
		return nil, fmt.Errorf("%w: WithIsolation: a subscriber ID is empty; for all subscribers, give no ID", idempotency.ErrSetup)
	}
	for _, level := range *c.levels {
		if level != sql.LevelReadCommitted && level != sql.LevelRepeatableRead && level != sql.LevelSerializable {
			return nil, fmt.Errorf("%w: WithIsolation: the level is not supported; name Read Committed, Repeatable Read or Serializable", idempotency.ErrSetup)
		}
	}
	return *c.levels, nil
}
