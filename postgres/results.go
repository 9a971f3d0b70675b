package postgres

import (
	"context"
	"errors"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
)

var errNoResult = errors.New("the batch has no more results")

// bufferedResults implements [pgx.BatchResults] for a batch whose results have been read into
// memory, for the same reason as [bufferedRows].
type bufferedResults struct {
	// The original results are embedded only to provide the Tx method.
	pgx.BatchResults

	// results has an entry for each query that succeeded, followed by one for the error if the
	// batch failed.
	results []*bufferedRows

	// callbacks holds the callback for each query in the batch, or nil if it has none.
	callbacks []func(pgx.BatchResults) error

	// consumed is the number of results that the handler has taken.
	consumed int

	// err is the first error that the handler has reached.
	err error
}

// sendAndBuffer sends batch and reads all its results. It returns the results even if the batch
// fails.
func sendAndBuffer(
	ctx context.Context,
	event *tx,
	pgxTx pgx.Tx,
	batch *pgx.Batch,
) (*bufferedResults, error) {
	callbacks := detachCallbacks(batch)
	sent := pgxTx.SendBatch(ctx, batch)
	r := &bufferedResults{BatchResults: sent, results: bufferUntilError(event, sent, batch.Len()), callbacks: callbacks}

	if err := sent.Close(); err != nil {
		r.results = append(r.results, &bufferedRows{err: err})
		return r, err
	}
	return r, nil
}

// detachCallbacks removes the callbacks from batch and returns them. They may run statements of
// their own, so they can't be called while the batch occupies the connection.
func detachCallbacks(batch *pgx.Batch) []func(pgx.BatchResults) error {
	callbacks := make([]func(pgx.BatchResults) error, batch.Len())
	for i, query := range batch.QueuedQueries {
		callbacks[i] = query.Fn
		query.Fn = nil
	}
	return callbacks
}

// bufferUntilError reads up to count results. It stops at the first error, which sent.Close returns
// again.
func bufferUntilError(event *tx, sent pgx.BatchResults, count int) []*bufferedRows {
	var results []*bufferedRows
	for range count {
		rows, err := sent.Query()
		if err != nil {
			break
		}

		result := bufferRows(event, rows)
		if result.err != nil {
			break
		}
		results = append(results, result)
	}
	return results
}

func (r *bufferedResults) Query() (pgx.Rows, error) {
	r.captureError()
	if r.err != nil {
		return &bufferedRows{err: r.err}, r.err
	}
	if r.consumed == len(r.results) {
		return &bufferedRows{err: errNoResult}, errNoResult
	}

	rows := r.results[r.consumed]
	r.consumed++
	r.captureError()
	return rows, r.err
}

func (r *bufferedResults) QueryRow() pgx.Row {
	rows, _ := r.Query() // Scan returns the error.
	return firstRow{rows: rows}
}

func (r *bufferedResults) Exec() (pgconn.CommandTag, error) {
	rows, err := r.Query()
	rows.Close()
	return rows.CommandTag(), err
}

// Close passes the remaining results to their callbacks, stopping at the first error.
func (r *bufferedResults) Close() error {
	r.captureError()
	for r.err == nil && r.consumed < len(r.results) {
		r.err = r.consumeNext()
		r.captureError()
	}

	for _, rows := range r.results {
		rows.Close()
	}
	r.consumed = len(r.results)
	return r.err
}

// consumeNext lets the next result's callback consume it, or skips the result if it has no
// callback.
func (r *bufferedResults) consumeNext() error {
	hasCallback := r.consumed < len(r.callbacks) && r.callbacks[r.consumed] != nil
	if !hasCallback {
		r.results[r.consumed].Close()
		r.consumed++
		return nil
	}
	return r.callbacks[r.consumed](r)
}

// captureError fails the batch if the most recently consumed result has an error. A result can gain
// one after it's handed out, when Scan fails.
func (r *bufferedResults) captureError() {
	if r.err != nil || r.consumed == 0 {
		return
	}
	r.err = r.results[r.consumed-1].err
}
