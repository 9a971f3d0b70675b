package parkedevents

import (
	"context"
	"database/sql"

	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// dialect is the part of parking that differs between databases. Statements are written once, with
// placeholders in braces wherever the SQL varies; see [tables.Placeholders].
type dialect interface {
	// placeholders returns the SQL for the following placeholders. A placeholder is empty if the
	// database doesn't need it. {schema} is filled in separately, by [tables.In].
	//
	// Time:
	//
	//	{now}               microseconds since the Unix epoch
	//	{claimTime}         the current time in the format of the claims table
	//
	// Query plans:
	//
	//	{useIndex index}    forces the use of idempotency_parked_<index>
	//	{usePrimaryKey}     forces the use of the primary key
	//	{noLimit}           a huge LIMIT for MySQL's sql_select_limit and sql_safe_updates
	//	{inIndexOrder col}  sorts a subquery by col, the next column of its index
	//
	// Binary data:
	//
	//	{selectBytes col}   selects a binary column for scanning with tables.Bytes
	//	{textToBytes col}   converts a text column to bytes
	//	{bytesEqual col}    tests whether a binary column equals a ? parameter
	//	{bytesContain col}  tests whether a binary column contains a ? parameter
	//	{textContains col}  tests whether a text column contains a ? parameter
	//
	// Inserts:
	//
	//	{ignore}            skips duplicate keys; follows the word INSERT
	//	{orNothing}         skips duplicate keys; follows the values
	//	{orUpdate}          starts the assignments for a name that already exists
	//	{returning cols}    returns columns of the name that was inserted or updated
	//
	// Locks:
	//
	//	{forUpdate}         locks a row exclusively on PostgreSQL
	//	{forKeyShare}       locks a row on PostgreSQL against {forUpdate} and DELETE, but not
	//	                    against a plain UPDATE
	//	{skipLocked}        locks the rows that aren't locked already
	//
	// Batches:
	//
	//	{hashPairs}         turns a ? parameter (a tables.KeyList) into rows of
	//	                    (asked_line, asked_event)
	placeholders() tables.Placeholders

	// gateCondition returns a condition that's true if the gate is closed, meaning that a queued
	// event has the given queue hash or event hash. Both are SQL expressions.
	//
	// [New] derives two more placeholders from it: {gate} takes the hashes as arguments, and
	// {gateOfPair} reads them from {hashPairs}. On MySQL, both accept a locking clause.
	gateCondition(queueHashSQL, eventHashSQL string) string

	// checkTables returns an error wrapping [errors.ErrUnsupported] if the parking tables are
	// missing or the role may not read them. The schema is quoted and ends with a dot.
	checkTables(ctx context.Context, db *sql.DB, schema string) error
}
