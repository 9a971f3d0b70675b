package audit

import (
	"context"
)

// Author describes who is making a change, and with which command.
type Author struct {
	User   string
	Action string

	// OnSaveError is called when a change has committed but couldn't be added to the audit log. It
	// must be set if the Author is passed to [WithAuthor].
	OnSaveError func(subjects []Subject, err error)
}

// authorKey is the context key for the [Author].
//
// Package operator sets it before it makes a change. Package parkedevents reads it to record the
// change in the same transaction, and package operator reads it to record other changes after they
// commit. It can't be an argument, because changes to parked events go through the public methods
// of parking.Table.
type authorKey struct{}

// WithAuthor returns a context whose changes are recorded in the audit log under the given author.
func WithAuthor(ctx context.Context, author *Author) context.Context {
	return context.WithValue(ctx, authorKey{}, author)
}

// AuthorFromContext returns the author set by [WithAuthor], or nil if the change comes from a
// program rather than an operator.
func AuthorFromContext(ctx context.Context) *Author {
	author, _ := ctx.Value(authorKey{}).(*Author)
	return author
}
