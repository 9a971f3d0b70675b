package main

import (
	"cmp"
	"context"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"
)

// isLater is an SQL condition that's true if a stored position comes after the one in
// [positionArgs].
//
// A TRUNCATE locks its table, so every change in the same log falls clearly before or after it.
// Positions can't be compared after a MySQL failover or for a snapshot without an LSN, so the
// condition falls back to the time when Debezium read the change.
const isLater = "case when log = @log then position > @position else read_at > @read_at end"

// binlogOffsetBits is how many bits of a MySQL log position hold the offset within the binlog file.
// The file's number goes in the bits above.
const binlogOffsetBits = 36

// truncate applies a TRUNCATE to the copy.
//
// The event is in only one partition, and the others may be ahead or behind, so it isn't enough to
// empty the table. Instead, truncate deletes just the seats that were written earlier, and records
// its position so that [wasTruncated] can recognize earlier changes that have yet to arrive.
func truncate(ctx context.Context, tx pgx.Tx, c change) error {
	if _, err := tx.Exec(ctx, "lock table seat_copy in exclusive mode"); err != nil {
		return err
	}

	// The CTEs record the TRUNCATE and drop the bookkeeping for earlier changes. The main statement
	// keeps only the seats that were written later.
	const query = `
		with noted as (insert into seat_truncated values (@log, @position, @read_at)),
			unused as (delete from seat_moving where lsn < @position),
			forgotten as (delete from seat_written where not ` + isLater + `)
		delete from seat_copy where not exists (select from seat_written where id = seat_copy.id and ` + isLater + `)`
	_, err := tx.Exec(ctx, query, positionArgs(c))
	return err
}

// wasTruncated reports whether a TRUNCATE that came after c has already been applied.
func wasTruncated(ctx context.Context, tx pgx.Tx, c change) (bool, error) {
	// The lock makes a concurrent truncate wait for this transaction, so the result stays valid.
	if _, err := tx.Exec(ctx, "lock table seat_copy in row exclusive mode"); err != nil {
		return false, err
	}

	const query = "select exists (select from seat_truncated where " + isLater + ")"
	var found bool
	err := tx.QueryRow(ctx, query, positionArgs(c)).Scan(&found)
	return found, err
}

// positionArgs returns the query arguments that locate c in the source database's history.
func positionArgs(c change) pgx.NamedArgs {
	args := pgx.NamedArgs{
		"log":      fmt.Sprint(c.Source.Name, "/", c.Source.ServerID),
		"position": logPosition(c.Source),
		"read_at":  cmp.Or(c.ReadNanos, c.ReadMillis*int64(time.Millisecond)),
	}

	if c.Op == opSnapshot && c.Source.LSN == 0 {
		// NULL doesn't equal any log, which makes isLater compare times instead.
		args["log"] = nil
	}
	return args
}

// logPosition returns a change's position in its log as a single number.
func logPosition(s source) int64 {
	fileNumber, isBinlog := binlogNumber(s.File)
	if !isBinlog {
		return s.LSN
	}
	return (fileNumber << binlogOffsetBits) + s.Pos
}

// binlogNumber returns the number in the name of a MySQL log file, such as binlog.000007. It
// reports false for a PostgreSQL change, which doesn't name a file.
func binlogNumber(file string) (int64, bool) {
	suffix := file[strings.LastIndex(file, ".")+1:]
	number, err := strconv.ParseInt(suffix, 10, 64)
	return number, err == nil
}
