package postgres

import (
	"context"

	"github.com/jackc/pgx/v5"

	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
	"github.com/watermill-idempotency/idempotency/internal/fault"
)

// CopyFrom implements [pgx.Tx].
func (j joinedTx) CopyFrom(
	ctx context.Context,
	table pgx.Identifier,
	columns []string,
	source pgx.CopyFromSource,
) (int64, error) {
	var copied int64
	err := j.run(ctx, "copy", func() (err error) {
		watched := &copySource{inner: source, types: j.eventTx.types}
		copied, err = j.Tx.CopyFrom(ctx, table, columns, watched)

		// A COPY in SQL can't be counted, because lib/pq reports no rows until it ends.
		if err == nil {
			j.noteRowCount("insert", copied)
		}

		// pgx returns only the server's response, which has lost marks such as Unavailable.
		if err != nil && watched.err != nil {
			return &sqlstate.CopySourceError{Response: err, Cause: watched.err}
		}
		return err
	})
	return copied, err
}

// copySource remembers the error with which a source aborts its COPY. It also unlocks the type map
// while the source runs, since the source may be scanning another query's rows. pgx calls it on
// another goroutine, but waits for that one before CopyFrom returns.
type copySource struct {
	inner pgx.CopyFromSource
	types *connTypes
	err   error
}

func (s *copySource) Next() bool {
	s.types.mu.Unlock()
	defer s.types.mu.Lock()

	return s.inner.Next()
}

func (s *copySource) Values() ([]any, error) {
	s.types.mu.Unlock()
	defer s.types.mu.Lock()

	values, err := s.inner.Values()
	return values, s.keep(err)
}

func (s *copySource) Err() error {
	s.types.mu.Unlock()
	defer s.types.mu.Lock()

	return s.keep(s.inner.Err())
}

// keep returns the source's first error.
func (s *copySource) keep(err error) error {
	if s.err == nil {
		s.err = fault.Usable(err)
	}
	return s.err
}
