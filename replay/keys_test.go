package replay_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
)

// customerKeys is what [shop.keys] returns after an incident.
const customerKeys = "0 1 0 1 0 1 0 1 0 1 0 1"

func newKeyedShop(t *testing.T) *shop {
	t.Helper()

	s := newShop(t)
	s.options = append(s.options, idempotency.WithOrderingKey("customer"))
	return s
}

// keys returns the claims' ordering keys, with a dash for a claim that has none.
func (s *shop) keys() string {
	return s.value(`select string_agg(coalesce(encode(ordering_key, 'escape'), '-'), ' ' order by event_id)
		from idempotency_claim where subscriber_id = '` + handler + `'`)
}

func TestClaimsKeepTheirOrderingKeys(t *testing.T) {
	t.Parallel()

	for name, line := range map[string]string{"since": whole, "rebuild": rebuild} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newKeyedShop(t).incident()

			s.stopAt("o-07", line)
			s.succeeds(line + " --put-back")
			require.Equal(t, customerKeys, s.keys())

			s.succeeds(line)
			require.Equal(t, customerKeys, s.keys())
		})
	}
}

func TestCorrectedPayloadKeepsItsOrderingKey(t *testing.T) {
	t.Parallel()
	s := newKeyedShop(t).incident()

	s.succeeds(whole + " --payload o-05=" + s.file(string(s.archive[5].Payload)))

	require.Equal(t, customerKeys, s.keys())
}

func TestOlderReplayTablesGetOrderingKeys(t *testing.T) {
	t.Parallel()
	s := newKeyedShop(t).incident()
	s.stopAt("o-07", whole)
	s.sql("alter table idempotency_replay_event drop column ordering_key")

	// The unfinished replay has saved its claims without their keys.
	s.succeeds("--put-back --yes")
	require.Equal(t, "0 1 0 - - - - - - - - -", s.keys())

	s.succeeds(whole)
	s.stopAt("o-07", whole)
	s.succeeds("--put-back --yes")
	require.Equal(t, customerKeys, s.keys())
	s.requireRight()
}
