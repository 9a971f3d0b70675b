package drivertest

import (
	"os"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/sqltest"
	"github.com/watermill-idempotency/idempotency/sqlstore"
	"github.com/watermill-idempotency/idempotency/storetest"
)

// plainKeyspace lets tests take turns, because vtgate cannot create a database for each.
var plainKeyspace sync.Mutex

// openVitess empties the keyspace without shards, and keeps it until the test ends.
func openVitess(t *testing.T, options string) subject {
	t.Helper()
	address := os.Getenv("IDEMPOTENCY_VITESS_URL")
	if address == "" {
		t.Skip("run make vitess")
	}
	plainKeyspace.Lock()
	t.Cleanup(plainKeyspace.Unlock)
	b := sqltest.Backend{Pool: openDB(t, "mysql", address+"plain?"+options, 16)}
	b.Exec(t, `drop table if exists idempotency_schema, idempotency_claim, idempotency_produced_message, idempotency_call, idempotency_failure,
		idempotency_parked, idempotency_parked_name, effect, item, note, concert, seat, ticket`)
	b.Exec(t, "drop procedure if exists implicit_commit")
	s := subject{sqltest.Open(t, b.Pool, sqlstore.MySQL(), "plain"), "Vitess"}
	t.Cleanup(func() { require.NoError(t, s.DB().Close()) })
	return s
}

var vitessOptions = map[string]string{"Default": "", "Multi": "multiStatements=true&interpolateParams=true&parseTime=true&clientFoundRows=true"}

func onVitess(t *testing.T, test func(t *testing.T, s subject)) {
	t.Helper()
	for name, options := range vitessOptions {
		t.Run(name, func(t *testing.T) { test(t, openVitess(t, options)) })
	}
}

func TestVitessStore(t *testing.T) {
	for name, options := range vitessOptions {
		t.Run(name, func(t *testing.T) {
			storetest.Run(t, func(t *testing.T) storetest.Backend {
				t.Helper()
				b := openVitess(t, options).ForStoretest()
				// Vitess knows neither AND CHAIN nor KILL.
				delete(b.EndByHand, "rollback and chain")
				b.Disconnect = nil
				return b
			})
		})
	}
}

func TestVitessParking(t *testing.T) {
	onVitess(t, func(t *testing.T, s subject) { conform(t, s.Store, s.Exec) })
}
