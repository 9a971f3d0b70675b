package compat

import (
	"database/sql"
	"fmt"
	"reflect"
	"strings"

	"github.com/watermill-idempotency/idempotency/internal/fault"
)

// watermill-sql's subscriber puts its own transaction in each message's context for the handler to
// use. That transaction only commits when the message is acked, which is after the claim has
// committed, so a crash in between would keep the claim and lose the handler's writes. We hand out
// the event's transaction instead.
//
// The context key is private and the library doesn't import watermill-sql, so this takes
// reflection. If the module's path changes, the handler's writes silently commit separately from
// the claim again. If the transaction's wrapper changes, the attempt fails with an error.

// IsWatermillSQL reports whether a context key belongs to watermill-sql.
func IsWatermillSQL(key any) bool {
	return strings.HasPrefix(KeyPackage(reflect.TypeOf(key)), "github.com/ThreeDotsLabs/watermill-sql/")
}

// KeyPackage returns the path of the package that declares a context key's type, which may be nil.
// Some packages use pointers as keys, and a pointer type has no path of its own.
func KeyPackage(keyType reflect.Type) string {
	if keyType == nil {
		return ""
	}
	if keyType.Kind() == reflect.Pointer {
		return keyType.Elem().PkgPath()
	}
	return keyType.PkgPath()
}

// ReplaceTx takes a context value that watermill-sql has set. If the value is a transaction,
// ReplaceTx returns the event's transaction tx in the form that watermill-sql expects. Other values
// are returned unchanged.
func ReplaceTx(value, tx any) (any, error) {
	eventTx := reflect.ValueOf(tx)
	subscriberTx := reflect.ValueOf(value)

	// Any signature counts, so that a transaction can't slip through if its methods change.
	isTx := subscriberTx.MethodByName("Commit").IsValid()
	if !isTx {
		return value, nil
	}

	// Before v4, watermill-sql stores a plain *sql.Tx.
	if eventTx.Type() == subscriberTx.Type() {
		return tx, nil
	}

	wrapper := reflect.Indirect(subscriberTx)
	if !canWrap(wrapper, eventTx.Type()) {
		return nil, fmt.Errorf("%w: the handler is using the watermill-sql subscriber's transaction, "+
			"which commits separately from the event's claim, so a crash could lose the handler's writes; "+
			"use store.DB() instead, or switch to package sqlstore", fault.ErrNoTx)
	}

	// Change a copy, because the subscriber still has to commit its own transaction.
	replacement := reflect.New(wrapper.Type())
	replacement.Elem().Set(wrapper)
	replacement.Elem().Field(wrappedTxField).Set(eventTx)
	return replacement.Interface(), nil
}

// wrappedTxField is the index of the *sql.Tx or pgx.Tx in the struct that watermill-sql v4 wraps it
// in.
const wrappedTxField = 0

// canWrap reports whether wrapper is a watermill-sql v4 wrapper for transactions of the given type.
func canWrap(wrapper reflect.Value, txType reflect.Type) bool {
	// A plain sql.Tx is a struct too, but not a wrapper.
	if wrapper.Kind() != reflect.Struct || wrapper.Type() == reflect.TypeFor[sql.Tx]() {
		return false
	}
	if wrapper.NumField() <= wrappedTxField {
		return false
	}

	field := wrapper.Type().Field(wrappedTxField)
	return field.IsExported() && txType.AssignableTo(field.Type)
}
