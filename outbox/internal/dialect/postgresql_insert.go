package dialect

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/jackc/pgx/v5"

	"github.com/watermill-idempotency/idempotency"
)

// pgLocationColumns selects a [Location]. It identifies the server by its start time in
// microseconds, because copies of a server share their system identifier, and some providers hide
// it. Unlike EXTRACT, date_part doesn't use the slow NUMERIC type.
const pgLocationColumns = `(date_part('epoch', pg_postmaster_start_time()) * 1000000)::bigint::text, current_database()::text`

// pgInsertRows is the start of both queries that store messages.
//
// The columns are those of watermill-sql's table. The whole message goes in payload, metadata is
// used for the lease, and uuid and transaction_id go into the stamp of the [RowID].
const pgInsertRows = `insert into %s (uuid, payload, metadata, transaction_id)
	select uuid, payload, '{}', pg_current_xact_id() from (values %s) message (uuid, payload)`

// pgInsertQuery stores messages and returns their location. $1 is the outbox's database and $2 its
// table.
//
// In any other database, the query stores the messages only if that table's sequence has been used.
// The dry run at startup always advances the sequence, so an unused one means that nobody has opened
// an outbox there, and nothing would forward the messages.
const pgInsertQuery = pgInsertRows + `
	where (select case when current_database() = $1::text then true
		else pg_sequence_last_value(pg_get_serial_sequence($2, 'offset')::regclass) is not null end)
	returning ` + pgLocationColumns

// pgInsertAtQuery stores messages only in the database $1 of the server that started at $2. Using it
// instead of pgInsertQuery saves about 5% of an event's CPU time, in the service and the server.
const pgInsertAtQuery = pgInsertRows + `
	where current_database() = $1::name and pg_postmaster_start_time() = $2::timestamptz`

func (p postgreSQL) Insert(ctx context.Context, tx any, envelopes [][]byte) (Location, error) {
	if loc, isLikely := p.inserts.predict(); isLikely {
		isStored, err := p.insertAt(ctx, tx, loc, envelopes)
		if err != nil || isStored {
			return loc, err
		}
	}

	query, args := p.buildInsert(pgInsertQuery, envelopes, p.database, p.table)
	loc, err := p.runInsert(ctx, tx, query, args)
	if err != nil {
		return Location{}, err
	}

	p.inserts.record(loc)
	return loc, nil
}

// insertAt stores either all of the messages or, if tx isn't at loc, none.
func (p postgreSQL) insertAt(ctx context.Context, tx any, loc Location, envelopes [][]byte) (isStored bool, _ error) {
	startedAt, err := strconv.ParseInt(loc.Server, 10, 64)
	if err != nil {
		return false, err
	}
	query, args := p.buildInsert(pgInsertAtQuery, envelopes, loc.Database, time.UnixMicro(startedAt).UTC())

	switch tx := tx.(type) {
	case pgx.Tx:
		tag, err := tx.Exec(ctx, query, args...)
		return tag.RowsAffected() > 0, err
	case *sql.Tx:
		return execAffected(ctx, tx, query, args...)
	default:
		return false, nil
	}
}

// runInsert runs an INSERT in the caller's transaction. The statement must return its location, or
// no rows if it has refused to store messages in another database.
func (p postgreSQL) runInsert(ctx context.Context, tx any, query string, args []any) (Location, error) {
	var loc Location
	var err error
	switch tx := tx.(type) {
	case pgx.Tx:
		err = tx.QueryRow(ctx, query, args...).Scan(&loc.Server, &loc.Database)
	case *sql.Tx:
		err = tx.QueryRowContext(ctx, query, args...).Scan(&loc.Server, &loc.Database)
	default:
		return Location{}, wrongTxError("a pgx.Tx or a *sql.Tx on PostgreSQL", tx)
	}

	if errors.Is(err, sql.ErrNoRows) || errors.Is(err, pgx.ErrNoRows) {
		return Location{}, fmt.Errorf(
			"%w: the transaction is not in the outbox's database %q, so the message would never be forwarded; "+
				"open and start a Publisher on the transaction's database too",
			idempotency.ErrSetup, p.database)
	}
	return loc, err
}

// buildInsert returns a query with a row for each envelope, and its arguments, which begin with args.
// It runs for every Publish, so it avoids the regular expression in [postgreSQL.expand], and
// generates the UUIDs itself, which is much cheaper than the server's gen_random_uuid.
func (p postgreSQL) buildInsert(query string, envelopes [][]byte, args ...any) (string, []any) {
	args = slices.Grow(args, 2*len(envelopes))

	rows := make([]string, len(envelopes))
	for i, envelope := range envelopes {
		args = append(args, watermill.NewUUID(), envelope)
		rows[i] = fmt.Sprintf("($%d::uuid, $%d::%s)", len(args)-1, len(args), p.payloadType)
	}

	return fmt.Sprintf(query, p.table, strings.Join(rows, ", ")), args
}

func (postgreSQL) Locate(ctx context.Context, q Querier) (Location, error) {
	var loc Location
	err := q.QueryRowContext(ctx, "select "+pgLocationColumns).Scan(&loc.Server, &loc.Database)
	return loc, err
}

// insertStreak tracks whether a service's inserts keep going to the same location. It's safe for
// concurrent use.
type insertStreak struct {
	mu       sync.Mutex
	location Location
	length   int
}

// minStreak bounds the cost of wrong predictions, each of which takes an extra round trip, for a
// service that publishes in several databases.
const minStreak = 100

func (s *insertStreak) record(loc Location) {
	s.mu.Lock()
	defer s.mu.Unlock()

	if loc != s.location {
		s.location = loc
		s.length = 0
	}
	s.length++
}

// predict returns where the next insert is likely to go.
func (s *insertStreak) predict() (_ Location, isLikely bool) {
	s.mu.Lock()
	defer s.mu.Unlock()

	return s.location, s.length >= minStreak
}
