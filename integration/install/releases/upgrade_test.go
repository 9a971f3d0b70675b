package releases

import (
	"flag"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	_ "modernc.org/sqlite"

	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/installtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/commandtest"
	"github.com/watermill-idempotency/idempotency/internal/wait"
)

// To measure an upgrade, run:
//
//	go test ./integration/install/releases -v -parallel 1 -timeout 1h -run TestReleases/fdbe557 -claims 10000000
var claims = flag.Int("claims", 6000, "the number of claims that the last release has before it's upgraded")

const subscribers = 6

// fillClaims has a statement for each driver that gives subscriber %[1]d its first %[2]d claims. The event IDs are as long as UUIDs,
// and come in the order of both indexes, since that's quickest.
var fillClaims = map[string]string{
	"pgx": `insert into idempotency_claim (subscriber_id, event_id, claimed_at, topic, fingerprint)
		select 'handler-%[1]d', lpad(to_hex(i), 8, '0') || substr(md5(i::text), 5), now() - make_interval(secs => %[2]d - i), 'orders', sha256(i::text::bytea)
		from generate_series(1, %[2]d) i`,
	"mysql": `insert into idempotency_claim (subscriber_id, event_id, claimed_at, topic, fingerprint)
		select 'handler-%[1]d', concat(lpad(hex(seq), 8, '0'), substr(md5(seq), 5)), utc_timestamp(6) - interval %[2]d - seq second, 'orders', unhex(sha2(seq, 256))
		from seq_1_to_%[2]d`,
	"sqlite": `insert into idempotency_claim (subscriber_id, event_id, claimed_at, topic, fingerprint)
		with recursive n (i) as (select 1 union all select i + 1 from n where i < %[2]d)
		select 'handler-%[1]d', printf('%%08x', i) || hex(randomblob(14)), strftime('%%Y-%%m-%%dT%%H:%%M:%%fZ', 'now', (i - %[2]d) || ' seconds'), 'orders', randomblob(32)
		from n`,
}

// upgrade has the checkout change the tables while the release is processing events, with statements that it has already prepared.
func upgrade(t *testing.T, release, checkout binary, driver, address string) {
	t.Helper()
	installtest.Run(t, "", nil, release.path, "-mode=open", driver, address)
	db := commandtest.OpenDB(t, driver, address)
	each := (*claims + subscribers - 1) / subscribers
	for subscriber := range subscribers {
		dbtest.ExecuteAll(t, db, fmt.Sprintf(fillClaims[driver], subscriber, each))
	}

	old := release.start(t, nil, "-mode=load", driver, address)
	report := func() string {
		old.write(t, "")
		return old.read(t)
	}
	report()
	wait.Sleep(t.Context(), time.Duration(*claims)*2*time.Microsecond)
	t.Log("before the upgrade:", report())

	began := time.Now()
	installtest.Run(t, "", nil, checkout.path, "-mode=open", driver, address)
	t.Logf("during the upgrade, which took %v: %s", time.Since(began).Round(10*time.Millisecond), report())

	old.stop(t)
	const kept = "select count(*) from idempotency_claim where subscriber_id like 'handler-%' and topic = 'orders' and length(fingerprint) = 32"
	require.Equal(t, subscribers*each, dbtest.SelectInt(t, db, kept))
}
