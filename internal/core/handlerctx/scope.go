package handlerctx

import (
	"cmp"
	"context"
)

// Scope says what a context stands for, if that is not the run of a handler. An in-memory broker can pass the context of one handler
// on to the next, so only the innermost scope or handler counts.
type Scope uint8

const (
	// UserTx is a transaction that the user has begun.
	UserTx Scope = iota + 1
	// Committed is work that follows a handler's commit: its returned messages and its functions of [AfterCommit].
	Committed
	// LeftOut is a message for a handler that Install does not cover.
	LeftOut
)

// scopeKey finds a [Scope] or a *[Context].
type scopeKey struct{}

// WithScope returns a context with that scope. With [LeftOut], it no longer leads to the handler that has published the message.
func WithScope(ctx context.Context, s Scope) context.Context {
	if s == LeftOut {
		ctx = context.WithValue(ctx, contextKey{}, nil)
	}
	return context.WithValue(ctx, scopeKey{}, s)
}

// HasScope reports whether s is the innermost scope of ctx.
func HasScope(ctx context.Context, s Scope) bool { return ctx.Value(scopeKey{}) == s }

// AwaitsCommit reports whether a message with ctx may be published only if a transaction commits. That transaction may have ended.
func AwaitsCommit(ctx context.Context) bool {
	if c, ok := ctx.Value(scopeKey{}).(*Context); ok {
		return !cmp.Or(c.First, c).isAfterCommit.Load()
	}
	return HasScope(ctx, UserTx)
}
