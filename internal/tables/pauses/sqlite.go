package pauses

import (
	"context"
	"fmt"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/core/pause"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// sqlite needs no limit on the wait for a lock, because it polls for the database's write lock,
// which doesn't hold up other writers. An open claim has that lock.
type sqlite struct {
	*tables.Tables
}

func (sqlite) statements(tables.Filler) Statements {
	return Statements{
		insert: `insert into main.idempotency_claim (subscriber_id, event_id, topic) values ($1, $2, '')
			on conflict (subscriber_id, event_id) do nothing`,
		remove: `delete from main.idempotency_claim where subscriber_id = $1 and event_id = $2`,
		list: `select subscriber_id, claimed_at from main.idempotency_claim
			where subscriber_id >= $1 and event_id = $2 and subscriber_id < $3`,
		triggers: `select name, 1 from main.sqlite_master where type = 'trigger' and tbl_name = 'idempotency_claim'`,
	}
}

func (sqlite) triggersArgs() []any {
	return nil
}

func (d sqlite) createTriggers(ctx context.Context, pauses []Pause, _ time.Duration) error {
	return d.Write(ctx, func(conn tables.Conn) error {
		for _, p := range pauses {
			_, err := conn.ExecContext(ctx, fmt.Sprintf(`create trigger main.%s after insert on idempotency_claim
				when new.subscriber_id = %s and %s
					and exists (select 1 from idempotency_claim where subscriber_id = '%s' || new.subscriber_id and event_id = '%s')
				begin select raise(abort, '%s'); end`,
				p.trigger(), tables.Quote("'", p.SubscriberID), isOrdinary, pause.Prefix, pause.EventID, refusalText))
			if err != nil {
				return err
			}
		}
		return nil
	})
}

func (d sqlite) dropTriggers(ctx context.Context, names []string, _ time.Duration) error {
	return d.Write(ctx, func(conn tables.Conn) error {
		for _, name := range names {
			if _, err := conn.ExecContext(ctx, "drop trigger if exists main."+name); err != nil {
				return err
			}
		}
		return nil
	})
}

func (sqlite) dropByHand(name string) string {
	return "drop trigger " + name + ";"
}
