package pauses

import (
	"context"
	"database/sql"
	"fmt"
	"math"
	"strings"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/core/pause"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// mySQLTrigger is the part of CREATE TRIGGER that follows the name. $1 is the subscriber ID.
//
// The locking read sees the latest version of the row at any isolation level, and unlike a plain
// read, it doesn't fix the handler's snapshot. The table names have no schema, because MariaDB keeps
// the statement's text, and a dump would then create its trigger in the original database.
var mySQLTrigger = ` after insert on idempotency_claim for each row if new.subscriber_id = $1 and ` + isOrdinary + ` then
	if exists (select 1 from idempotency_claim force index (primary)
		where subscriber_id = $2 and event_id = $3 lock in share mode)
	then signal sqlstate '` + refusalState + `' set mysql_errno = ` + fmt.Sprint(refusalNumber) + `, message_text = '` + refusalText + `'; end if; end if`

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
