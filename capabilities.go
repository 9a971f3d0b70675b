package idempotency

import (
	"errors"
	"fmt"
	"reflect"
	"strings"

	"github.com/ThreeDotsLabs/watermill"
)

// This file finds the optional interfaces that store.go declares.

// capabilities are the optional interfaces of a [Store]. Those that it lacks are nil.
type capabilities struct {
	operator Operator
	ledger   CallLedger
	failures FailureLog
	sharded  shardedStore
}

// findCapabilities logs what a store lacks. It refuses nothing, because events are processed once without any of them.
func (c *config) findCapabilities(store Store) capabilities {
	var missing []string
	found := capabilities{
		operator: expect[Operator](store, &missing, "no retention, and no recovery of stored messages"),
		ledger:   expect[CallLedger](store, &missing, "no Call.Once"),
		failures: expect[FailureLog](store, &missing, "no saved errors"),
	}
	found.sharded, _ = capability[shardedStore](store)
	text := "idempotency: the store lacks " + strings.Join(missing, ", ") + "; if it wraps another, add the method Unwrap() idempotency.Store"
	switch fields := (watermill.LogFields{"type": fmt.Sprintf("%T", store)}); {
	case c.retention != nil && found.operator == nil:
		c.logger.Error(text, errors.New("WithRetention has no effect"), fields)
	case len(missing) > 0:
		c.logger.Info(text, fields)
	}
	return found
}

// logMissingOfTx logs what a transaction lacks. A [TimedTx] is enough, because the other interfaces need a database with connections.
func (c *config) logMissingOfTx(tx Tx) {
	var missing []string
	if expect[TimedTx](tx, &missing, "without ClaimedAt, AfterCommit may run twice") != nil {
		return
	}
	expect[SessionTx](tx, &missing, "events that break their connection never fail")
	expect[SelfWaitTx](tx, &missing, "no log of handlers that wait for themselves")
	c.logger.Info("idempotency: the store's Tx lacks "+strings.Join(missing, ", ")+"; if it wraps another, add the method Unwrap() idempotency.Tx",
		watermill.LogFields{"type": fmt.Sprintf("%T", tx)})
}

// expect returns a [capability]. If there is none, it appends its name and the consequence to missing.
func expect[C, T any](of T, missing *[]string, consequence string) C {
	found, ok := capability[C](of)
	if !ok {
		*missing = append(*missing, fmt.Sprintf("%s (%s)", reflect.TypeFor[C]().Name(), consequence))
	}
	return found
}

// capability returns the outermost implementation of C in a [Store] or a [Tx] and in those that it wraps.
func capability[C, T any](of T) (found C, ok bool) {
	for range maxWrappers {
		if found, ok = any(of).(C); ok {
			break
		}
		wrapper, isWrapper := any(of).(interface{ Unwrap() T })
		if !isWrapper {
			break
		}
		of = wrapper.Unwrap()
	}
	return found, ok
}
