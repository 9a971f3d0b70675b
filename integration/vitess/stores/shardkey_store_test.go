package stores

import (
	"context"
	"hash/crc32"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/shardtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/sqltest"
	"github.com/watermill-idempotency/idempotency/storetest"
)

func TestVitessShardsStore(t *testing.T) {
	for name, options := range map[string]string{"Default": "", "Single": vitessOptions["Multi"] + "&transaction_mode=%27single%27"} {
		t.Run(name, func(t *testing.T) {
			shared := shardtest.OpenShop(t, twoShards(t, options), "bigint")
			var turn sync.Mutex
			storetest.Run(t, func(t *testing.T) storetest.Backend {
				t.Helper()
				turn.Lock()
				t.Cleanup(turn.Unlock)
				for _, table := range []string{"idempotency_claim", "idempotency_produced_message", "idempotency_call", "idempotency_failure", "label"} {
					shared.Exec(t, "delete /*vt+ MULTI_SHARD_AUTOCOMMIT */ from "+table)
				}
				s := &spread{Shop: shared}
				return storetest.Backend{
					Store: s, Write: s.write, Effects: s.effects,
					EndByHand: map[string]func(ctx context.Context, tx any) error{"rollback": shared.OnDriver("rollback")},
				}
			})
		})
	}
}

// spread puts the events of storetest on both shards. It appends shard keys as the middleware does, and removes them from results.
type spread struct {
	shardtest.Shop
	// customers has the shard key of each transaction.
	customers sync.Map
}

func customerOf(key idempotency.Key) string {
	return []string{shardtest.LowCustomer, shardtest.HighCustomer}[crc32.ChecksumIEEE([]byte(key.EventID))/2%2]
}

func withCustomer(key idempotency.Key) idempotency.Key {
	key.EventID += "@" + customerOf(key)
	return key
}

func dropCustomer(key *idempotency.Key) {
	key.EventID = key.EventID[:strings.LastIndex(key.EventID, "@")]
}

func (s *spread) write(ctx context.Context, tx any, name string) error {
	customer, _ := s.customers.Load(tx)
	return sqltest.Execute(shardtest.InsertLabel, customer, name)(ctx, tx)
}

func (s *spread) effects(ctx context.Context) (map[string]int, error) {
	rows, err := s.Pool.QueryContext(ctx, "select name from label")
	if err != nil {
		return nil, err
	}
	defer func() { _ = rows.Close() }()
	counts := make(map[string]int)
	for rows.Next() {
		var name string
		if err := rows.Scan(&name); err != nil {
			return nil, err
		}
		counts[name]++
	}
	return counts, rows.Err()
}

func (s *spread) Claim(ctx context.Context, c idempotency.Claim) (idempotency.Tx, *idempotency.Record, error) {
	key := c.Key
	c.Key = withCustomer(key)
	tx, record, err := s.Store.Claim(ctx, c)
	if tx != nil {
		s.customers.Store(tx.Raw(), customerOf(key))
	}
	if record != nil {
		dropCustomer(&record.Key)
	}
	return tx, record, err
}

func (s *spread) DeleteProduced(ctx context.Context, keys []idempotency.Key) error {
	long := make([]idempotency.Key, len(keys))
	for i, key := range keys {
		long[i] = withCustomer(key)
	}
	return s.Store.DeleteProduced(ctx, long)
}

func (s *spread) Lookup(ctx context.Context, key idempotency.Key) (*idempotency.Record, error) {
	record, err := s.Store.Lookup(ctx, withCustomer(key))
	if record != nil {
		dropCustomer(&record.Key)
	}
	return record, err
}

func (s *spread) Find(ctx context.Context, eventID string) ([]*idempotency.Record, error) {
	records, err := s.Store.Find(ctx, eventID)
	for _, record := range records {
		dropCustomer(&record.Key)
	}
	return records, err
}

func (s *spread) Forget(ctx context.Context, key idempotency.Key) (bool, error) {
	return s.Store.Forget(ctx, withCustomer(key))
}

func (s *spread) Unpublished(ctx context.Context, subscriberID string, olderThan time.Duration, limit int) ([]idempotency.UnpublishedEvent, error) {
	events, err := s.Store.Unpublished(ctx, subscriberID, olderThan, limit)
	for i := range events {
		dropCustomer(&events[i].Key)
	}
	return events, err
}

func (s *spread) SaveFailure(ctx context.Context, e idempotency.FailedEvent) error {
	e.Key = withCustomer(e.Key)
	return s.Store.SaveFailure(ctx, e)
}

func (s *spread) Failed(ctx context.Context, eventID string, limit int) ([]idempotency.FailedEvent, error) {
	events, err := s.Store.Failed(ctx, eventID, limit)
	for i := range events {
		dropCustomer(&events[i].Key)
	}
	return events, err
}

func (s *spread) ForgetFailure(ctx context.Context, key idempotency.Key) (bool, error) {
	return s.Store.ForgetFailure(ctx, withCustomer(key))
}
