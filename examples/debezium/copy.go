package main

import (
	"context"
	"errors"
	"fmt"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5"

	"github.com/watermill-idempotency/idempotency"
)

// tables creates the copy and the counts, plus the bookkeeping needed for TRUNCATEs and primary key
// changes that arrive out of order. The columns log, position and read_at locate a change in the
// source database's history, as described at [isLater].
const tables = `
	create table if not exists seat_copy (id bigint primary key, guest text);
	create table if not exists seat_changes (id bigint primary key, n int not null);
	-- These have the place of each seat's last change, and of each TRUNCATE.
	create table if not exists seat_written (id bigint primary key, log text, position bigint, read_at bigint);
	create table if not exists seat_truncated (log text, position bigint, read_at bigint);
	-- This has the guest of a seat while its primary key changes.
	create table if not exists seat_moving (lsn bigint primary key, guest text)`

// When a row's primary key changes, Debezium sends a delete and an insert with the same LSN. It
// marks the delete with newKeyHeader, and the insert with oldKeyHeader.
const (
	newKeyHeader = "__debezium.newkey"
	oldKeyHeader = "__debezium.oldkey"
)

// copySeat is the handler. It applies one change event to the copy, and counts it.
func copySeat(ctx context.Context, tx pgx.Tx, msg *message.Message) error {
	c, err := parseChange(msg.Payload)
	if err != nil {
		return idempotency.Permanent(err)
	}

	switch c.Op {
	case opInsert, opUpdate, opDelete:
		if err := applyRowChange(ctx, tx, c, msg.Metadata); err != nil {
			return err
		}
		return countChange(ctx, tx, c.seatID())

	case opSnapshot:
		// Don't count the row, since it hasn't changed and every snapshot sends it again.
		return applyRowChange(ctx, tx, c, msg.Metadata)

	case opTruncate:
		return truncate(ctx, tx, c)

	default:
		return idempotency.Permanent(fmt.Errorf("unknown operation %q", c.Op))
	}
}

// applyRowChange writes or deletes one seat, unless a later TRUNCATE has made the change obsolete.
func applyRowChange(ctx context.Context, tx pgx.Tx, c change, headers message.Metadata) error {
	isObsolete, err := wasTruncated(ctx, tx, c)
	if err != nil {
		return err
	}
	if isObsolete {
		return nil
	}

	if c.Op == opDelete {
		return deleteSeat(ctx, tx, c, headers)
	}
	return upsertSeat(ctx, tx, c, headers)
}

func deleteSeat(ctx context.Context, tx pgx.Tx, c change, headers message.Metadata) error {
	// If the seat is only getting a new primary key, save its guest in case the insert omits it.
	if c.isFromPostgreSQL() && headers.Get(newKeyHeader) != "" {
		const saveGuest = `insert into seat_moving select $1, guest from seat_copy where id = $2
			on conflict (lsn) do update set guest = excluded.guest`
		if _, err := tx.Exec(ctx, saveGuest, c.Source.LSN, c.Before.ID); err != nil {
			return err
		}
	}

	const query = "with deleted as (delete from seat_copy where id = $1) delete from seat_written where id = $1"
	_, err := tx.Exec(ctx, query, c.Before.ID)
	return err
}

func upsertSeat(ctx context.Context, tx pgx.Tx, c change, headers message.Metadata) error {
	guest, err := resolveGuest(ctx, tx, c, headers)
	if err != nil {
		return err
	}

	args := positionArgs(c)
	args["id"] = c.After.ID
	args["guest"] = guest
	_, err = tx.Exec(ctx, `
		with copied as (insert into seat_copy values (@id, @guest) on conflict (id) do update set guest = @guest)
		insert into seat_written values (@id, @log, @position, @read_at)
		on conflict (id) do update set log = @log, position = @position, read_at = @read_at`, args)
	return err
}

// resolveGuest returns the seat's guest after the change, and clears any guest that deleteSeat
// saved for it.
func resolveGuest(ctx context.Context, tx pgx.Tx, c change, headers message.Metadata) (*string, error) {
	if c.omitsGuest() {
		return recoverOmittedGuest(ctx, tx, c)
	}

	if headers.Get(oldKeyHeader) != "" {
		if _, err := tx.Exec(ctx, "delete from seat_moving where lsn = $1", c.Source.LSN); err != nil {
			return nil, err
		}
	}
	return c.After.Guest, nil
}

// recoverOmittedGuest returns the guest that the seat had before the change.
func recoverOmittedGuest(ctx context.Context, tx pgx.Tx, c change) (*string, error) {
	var row pgx.Row
	if c.Op == opUpdate {
		row = tx.QueryRow(ctx, "select guest from seat_copy where id = $1", c.After.ID)
	} else {
		// The primary key has changed. The matching delete may still be waiting in another
		// partition, in which case this attempt fails and a retry finds the guest.
		row = tx.QueryRow(ctx, "delete from seat_moving where lsn = $1 returning guest", c.Source.LSN)
	}

	var guest *string
	err := row.Scan(&guest)
	if errors.Is(err, pgx.ErrNoRows) {
		return nil, fmt.Errorf("the guest of seat %d is unknown; "+
			"if retries fail, copy the row yourself and discard this change", c.After.ID)
	}
	return guest, err
}

func countChange(ctx context.Context, tx pgx.Tx, seatID int64) error {
	const query = "insert into seat_changes values ($1, 1) on conflict (id) do update set n = seat_changes.n + 1"
	_, err := tx.Exec(ctx, query, seatID)
	return err
}
