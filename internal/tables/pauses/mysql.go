package pauses

import (
	"context"
	"database/sql"
	"fmt"
	"math"
	"strconv"
	"strings"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/core/pause"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// mySQLTrigger is the part of CREATE TRIGGER that follows the name. $1 is the subscriber ID, and $2
// and $3 are the key of the pause's row.
//
// No line may end with a semicolon, where [tables.Conn] would split the statement.
//
// The locking reads see the latest version of a row at any isolation level, and unlike plain reads,
// they don't fix the handler's snapshot. The table names have no schema, because MariaDB keeps the
// statement's text, and a dump would then create its trigger in the original database.
//
// While the table has a trigger, the previous release takes the time of every claim for 1970. It
// would store that time in a batch's other claims, and retention would delete them at once. The
// trigger runs before the insert so that it can correct them, and so has to look for duplicates.
var mySQLTrigger = ` before insert on idempotency_claim for each row begin
	if new.claimed_at = '1970-01-01' then set new.claimed_at = utc_timestamp(6); end if; if new.subscriber_id = $1 and ` + isOrdinary + ` then
		if exists (` + mySQLClaim("$2", "$3") + `) then
			if not exists (` + mySQLClaim("new.subscriber_id", "new.event_id") + `) then
				signal sqlstate '` + refusalState + `' set mysql_errno = ` + strconv.Itoa(refusalNumber) + `,
					message_text = '` + refusalText + `'; end if; end if; end if; end`

func mySQLClaim(subscriberID, eventID string) string {
	return "select 1 from idempotency_claim force index (primary) where subscriber_id = " + subscriberID +
		" and event_id = " + eventID + " lock in share mode"
}

// mySQL also serves Vitess, which only gets the rows.
type mySQL struct {
	*tables.Tables
}

func (mySQL) statements(fill tables.Filler) Statements {
	return Statements{
		insert: fill(`insert into {schema}idempotency_claim ({shardColumn}subscriber_id, event_id, topic, claimed_at)
			values ({shardValue}$1, $2, '', utc_timestamp(6))`, "shardColumn", "shardValue"),
		remove: fill(`delete from {schema}idempotency_claim where {onShard}subscriber_id = $1 and event_id = $2`, "onShard"),
		list: fill(`select subscriber_id, concat(claimed_at) from {schema}idempotency_claim force index (primary)
			where {onShard}subscriber_id >= $1 and event_id = $2 and subscriber_id < $3 limit 1000000`, "onShard"),
		triggers: `select trigger_name, 1 from information_schema.triggers
			where event_object_schema = convert($1 using utf8mb4) and event_object_table = 'idempotency_claim' limit 1000000`,
	}
}

func (d mySQL) triggersArgs() []any {
	return []any{tables.Unquote(d.Schema)}
}

func (d mySQL) createTriggers(ctx context.Context, pauses []Pause, lockWait time.Duration) error {
	return d.alter(ctx, lockWait, func(conn tables.Conn) error {
		for _, p := range pauses {
			_, err := conn.ExecContext(ctx, "create trigger "+p.trigger()+mySQLTrigger,
				p.SubscriberID, pause.Prefix+p.SubscriberID, pause.EventID)
			if err != nil {
				return err
			}
		}
		return nil
	})
}

func (d mySQL) dropTriggers(ctx context.Context, names []string, lockWait time.Duration) error {
	return d.alter(ctx, lockWait, func(conn tables.Conn) error {
		for _, name := range names {
			if _, err := conn.ExecContext(ctx, "drop trigger if exists "+name); err != nil {
				return err
			}
		}
		return nil
	})
}

func (d mySQL) dropByHand(name string) string {
	return "set session lock_wait_timeout = 2; drop trigger " + d.Schema + name + ";"
}

// alter runs do in the tables' schema, and waits at most lockWait for a lock, rounded up to whole
// seconds. Both settings last for the session, so the connection isn't reused.
func (d mySQL) alter(ctx context.Context, lockWait time.Duration, do func(conn tables.Conn) error) error {
	return d.WithConn(ctx, nil, func(conn *sql.Conn) error {
		defer d.Discard(conn)

		// A handler may have left the session read-only.
		for _, setting := range []string{
			"use " + strings.TrimSuffix(d.Schema, "."),
			"set session transaction read write",
			fmt.Sprint("set session lock_wait_timeout = ", math.Ceil(lockWait.Seconds())),
		} {
			if _, err := conn.ExecContext(ctx, setting); err != nil {
				return err
			}
		}
		return do(d.On(conn))
	})
}
