package idempotency

import (
	"errors"
	"fmt"
	"strings"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/event"
	"github.com/watermill-idempotency/idempotency/internal/core/limits"
	"github.com/watermill-idempotency/idempotency/internal/core/logs"
)

// A capability is an optional interface of a [Store] or a [Tx]. The public ones are declared in
// store.go, and the ones below are meant for the library's own stores.

// shardedStore is a [Store] that appends a suffix to each event ID to identify the event's shard.
type shardedStore interface {
	ShardSuffix(msg *message.Message) (string, error)
}

// isolatingStore is a [Store] that lets individual subscriber IDs have their own isolation level.
type isolatingStore interface {
	IsolatedSubscribers() []string
}

// pooledStore is a [Store] whose connection pool limits how many transactions can be open at once.
type pooledStore interface {
	MaxTransactions() int
}

// explainingTx is a [Tx] that can add the original cause to a follow-up error such as "current
// transaction is aborted".
type explainingTx interface {
	Explain(err error) error
}

// writeTrackingTx is a [Tx] that tracks whether the handler's statements may have written anything.
type writeTrackingTx interface {
	Writes() event.Writes
}

// storeCapabilities contains the optional interfaces that a full-featured store is expected to
// have. A field is nil if the store doesn't implement that interface.
type storeCapabilities struct {
	operator   Operator
	ledger     CallLedger
	failureLog FailureLog
}

// findCapabilities looks up the store's optional interfaces and logs any that are missing. It never
// rejects a store, because deduplication works without them.
func (c *config) findCapabilities(store Store) storeCapabilities {
	operator, hasOperator := capability[Operator](store)
	ledger, hasLedger := capability[CallLedger](store)
	failureLog, hasFailureLog := capability[FailureLog](store)

	var missing []string
	if !hasOperator {
		missing = append(missing, "Operator (no retention, and no recovery of stored messages)")
	}
	if !hasLedger {
		missing = append(missing, "CallLedger (no Call.Once)")
	}
	if !hasFailureLog {
		missing = append(missing, "FailureLog (no saved errors)")
	}

	line := "idempotency: the store lacks " + strings.Join(missing, ", ") +
		"; if it wraps another, add the method Unwrap() idempotency.Store"
	fields := watermill.LogFields{"type": fmt.Sprintf("%T", store)}

	if c.retention != nil && !hasOperator {
		label := logs.NoOperator(hasLedger, hasFailureLog)
		c.logger.Error(logs.Mistake(label, line), errors.New("WithRetention has no effect"), fields)
	} else if len(missing) > 0 {
		c.logger.Info(line, fields)
	}

	return storeCapabilities{operator: operator, ledger: ledger, failureLog: failureLog}
}

// logMissingTxCapabilities logs the optional interfaces that tx lacks. It stays quiet if tx is a
// [TimedTx], because the other interfaces make sense only for a database that has connections.
func (c *config) logMissingTxCapabilities(tx Tx) {
	if _, ok := capability[TimedTx](tx); ok {
		return
	}

	missing := []string{"TimedTx (without ClaimedAt, AfterCommit may run twice)"}
	if _, ok := capability[SessionTx](tx); !ok {
		missing = append(missing, "SessionTx (events that break their connection never fail)")
	}
	if _, ok := capability[SelfWaitTx](tx); !ok {
		missing = append(missing, "SelfWaitTx (no log of handlers that wait for themselves)")
	}

	line := "idempotency: the store's Tx lacks " + strings.Join(missing, ", ") +
		"; if it wraps another, add the method Unwrap() idempotency.Tx"
	c.logger.Info(line, watermill.LogFields{"type": fmt.Sprintf("%T", tx)})
}

// capability follows the Unwrap chain of a [Store] or a [Tx], much like [errors.As], and returns
// the outermost value that implements C.
func capability[C, T any](value T) (C, bool) {
	for range limits.MaxWrappers {
		if found, ok := any(value).(C); ok {
			return found, true
		}

		wrapper, ok := any(value).(interface{ Unwrap() T })
		if !ok {
			break
		}
		value = wrapper.Unwrap()
	}

	var zero C
	return zero, false
}
