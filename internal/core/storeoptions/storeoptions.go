// Package storeoptions lets the middleware check a store's options at startup. Its methods and
// fields are unexported so that embedding [Values] adds nothing to a store's API.
package storeoptions

// Source is a store that embeds a *[Values].
type Source interface {
	values() *Values
}

// Values holds the options that the middleware checks.
type Values struct {
	statementRollbackIDs []string
}

// New returns the Values for a store to embed.
func New(statementRollbackIDs []string) *Values {
	return &Values{statementRollbackIDs: statementRollbackIDs}
}

// StatementRollbackIDs returns the subscriber IDs that were passed to WithStatementRollback.
func StatementRollbackIDs(store Source) []string {
	return store.values().statementRollbackIDs
}

func (v *Values) values() *Values {
	return v
}
