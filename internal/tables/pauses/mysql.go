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

// mySQLTrigger creates the trigger {name}. $1 is the subscriber ID, and $2 and $3 are the key of the
// pause's row.
//
// No line may end with a semicolon, where [tables.Conn] would split the statement.
//
// The previous release logs only the first error of an outage, so its refusal comes first.
//
// The locking read sees the latest version of a row at any isolation level, and unlike a plain read,
// it doesn't fix the handler's snapshot. The table's name has no schema, because MariaDB keeps the
// statement's text, and a dump would then create its trigger in the original database.
var mySQLTrigger = `create trigger {name} after insert on idempotency_claim for each row if ` + isOrdinary + ` then
	if ` + isFromPreviousRelease + ` then
		` + mySQLRefusal("this release would lose messages beside a pause; resume, and then run: drop trigger {name}") + `; elseif new.subscriber_id = $1 then
		if exists (select 1 from idempotency_claim force index (primary) where subscriber_id = $2 and event_id = $3 lock in share mode) then
			` + mySQLRefusal(refusalText) + `; end if; end if; end if`

// isFromPreviousRelease is an SQL condition that's true if the previous release is claiming an event.
//
// Any trigger keeps a claim's time out of the server's response, and that release then commits the
// event without storing its messages. Only its claims set an insert ID of twice their time. Its check
// of the tables and its pauses may pass, since its CLI needs them.
const isFromPreviousRelease = `last_insert_id() div 2 = timestampdiff(microsecond, 19700101, new.claimed_at)
		and new.event_id not in ('', '` + pause.EventID + `')`

// mySQLRefusal returns the statement that refuses a claim. MySQL allows a text of 128 characters.
func mySQLRefusal(text string) string {
	return fmt.Sprintf("signal sqlstate '%s' set mysql_errno = %d, message_text = '%s'", refusalState, refusalNumber, text)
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
			_, err := conn.ExecContext(ctx, strings.ReplaceAll(mySQLTrigger, "{name}", p.trigger()),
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
