package handlerctx

import (
	"context"
)

// Scope describes the work that a context belongs to, when that work isn't a protected handler's
// run. The outbox uses it to decide whether a message has to wait for a commit.
//
// An in-memory broker can pass one handler's context on to the next, so a context may contain
// several scopes and handlers. Only the innermost one counts.
type Scope uint8

const (
	// UserTx is the scope of a transaction that the user began.
	UserTx Scope = iota + 1

	// Committed is the scope of work that follows a handler's commit: publishing its returned
	// messages and running its [AfterCommit] callbacks.
	Committed

	// LeftOut is the scope of a message whose handler Install doesn't cover.
	LeftOut

	// Library is the scope of the library's own statements, which never join a handler's transaction.
	Library
)

// scopeKey finds the innermost [Scope] or *[Context]. Scopes are set by [Context.RunAfterCommit]
// and by packages install, produced and outbox. They're read by outbox, batch, unjoined and
// idempotencytest. A scope can't be an argument, because Watermill's publishers and handlers receive
// nothing but messages.
type scopeKey struct{}

// WithScope returns a context whose innermost scope is scope.
func WithScope(ctx context.Context, scope Scope) context.Context {
	return context.WithValue(ctx, scopeKey{}, scope)
}

// HasScope reports whether scope is the innermost scope of ctx.
func HasScope(ctx context.Context, scope Scope) bool {
	return ctx.Value(scopeKey{}) == scope
}

// AwaitsCommit reports whether a message with this context may only be published if a transaction
// commits. It doesn't check that the transaction is still open.
func AwaitsCommit(ctx context.Context) bool {
	if c, ok := ctx.Value(scopeKey{}).(*Context); ok {
		return c.owns(ctx) && !c.firstInBatch().isAfterCommit.Load()
	}
	return HasScope(ctx, UserTx)
}
