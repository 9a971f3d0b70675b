// Package rewritetest lets a test change statements on their way to a real database. Unlike a cut
// connection, a statement that fails this way leaves its session usable, so code that swallows the
// error can go on to commit.
package rewritetest

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"regexp"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
)

// Failure is a statement that every database refuses, with an error that contains Cause.
const (
	Failure = "select " + Cause
	Cause   = "injected_fault"
)

// Pool is a pool whose statements can be rewritten, except for those that are explicitly prepared.
type Pool struct {
	*sql.DB
	rewrite atomic.Pointer[func(statement string) string]
}

// Open returns a pool that's closed when the test ends.
func Open(t *testing.T, inner driver.Connector) *Pool {
	t.Helper()
	p := &Pool{}
	p.Reset()
	p.DB = sql.OpenDB(Intercept(inner, p.apply))
	t.Cleanup(func() { require.NoError(t, p.Close()) })
	return p
}

// Rewrite passes each statement through fn, which replaces any earlier function.
func (p *Pool) Rewrite(fn func(statement string) string) {
	p.rewrite.Store(&fn)
}

// Reset lets statements through unchanged.
func (p *Pool) Reset() {
	p.Rewrite(func(statement string) string { return statement })
}

// On is like Rewrite for the statements that match a pattern.
func (p *Pool) On(pattern string, fn func(statement string) string) {
	matcher := regexp.MustCompile(pattern)
	p.Rewrite(func(statement string) string {
		if !matcher.MatchString(statement) {
			return statement
		}
		return fn(statement)
	})
}

// Fail makes all the statements that match a pattern fail.
func (p *Pool) Fail(pattern string) {
	p.On(pattern, func(string) string { return Failure })
}

// Count counts the statements that match a pattern.
func (p *Pool) Count(pattern string) *atomic.Int64 {
	var count atomic.Int64
	p.On(pattern, func(statement string) string {
		count.Add(1)
		return statement
	})
	return &count
}

// FailNth calls run and makes the nth statement that matches a pattern fail, counting from one. It
// returns that statement, or "" if there weren't that many.
func (p *Pool) FailNth(n int, pattern string, run func()) (failed string) {
	var count atomic.Int64
	p.On(pattern, func(statement string) string {
		if count.Add(1) != int64(n) {
			return statement
		}
		failed = statement
		return Failure
	})
	defer p.Reset()

	run()
	return failed
}

// RequireEachFailure makes each matching statement of run fail in turn, and requires run to return
// that error. It ends with a call in which nothing fails.
func (p *Pool) RequireEachFailure(t *testing.T, pattern string, run func() error) {
	t.Helper()
	for n := 1; ; n++ {
		var err error
		failed := p.FailNth(n, pattern, func() { err = run() })
		if failed == "" {
			require.NoError(t, err)
			require.Greater(t, n, 1, "no statement matches %q", pattern)
			return
		}
		require.ErrorContains(t, err, Cause, failed)
	}
}

func (p *Pool) apply(_ context.Context, statement string) (string, error) {
	return (*p.rewrite.Load())(statement), nil
}
