package handlerctx

import "context"

// Scope says what a context stands for, if that is not the run of a handler. An in-memory broker can pass the context of one handler
// on to the next, so only the innermost scope or handler counts.
type Scope uint8

const (
	// UserTx is a transaction that the user has begun.
	UserTx Scope = iota + 1
	// Returned is a message that a handler has returned, and that the router publishes.
	Returned
	// LeftOut is a message for a handler that Install does not cover.
	LeftOut
)

// scopeKey finds a [Scope] or a *[Context].
type scopeKey struct{}

// WithScope returns a context with that scope.
func WithScope(ctx context.Context, s Scope) context.Context {
	return context.WithValue(ctx, scopeKey{}, s)
}

// IsLeftOut reports whether the scope of ctx is [LeftOut].
func IsLeftOut(ctx context.Context) bool { return ctx.Value(scopeKey{}) == LeftOut }

// AwaitsCommit reports whether a message with ctx may be published only if a transaction commits. That transaction may have ended.
func AwaitsCommit(ctx context.Context) bool {
	scope := ctx.Value(scopeKey{})
	if c, ok := scope.(*Context); ok {
		return !c.isAfterCommit.Load()
	}
	return scope == UserTx
}
