package sqlstate

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
)

// gateError has the fields of the driver's error.
type gateError struct {
	Number   uint16
	SQLState [5]byte
	Message  string
}

func (e *gateError) Error() string { return e.Message }

func TestFaultsBehindVtgate(t *testing.T) {
	t.Parallel()
	shards := func(names ...string) string {
		text := "multi-db transaction attempted: ["
		for _, name := range names {
			text += `target:{keyspace:"shop" shard:"` + name + `" tablet_type:PRIMARY} transaction_id:1 `
		}
		return text + "]"
	}
	for text, want := range map[string]idempotency.Fault{
		"target: shop.0.primary: no healthy tablet available":                  database,
		"VT15001: transaction error, issue ROLLBACK and retry the transaction": database,
		"vttablet: rpc error: code = Aborted desc = transaction 17: not found": database,
		"table label not found":            handler,
		`bad: Sql: "select 'not serving'"`: handler,
		shards("-80", "80-"):               handler,
		shards("80-", "40-8000"):           handler,
		shards("0", "80-"):                 database,
		shards("-80", "40-80", "80-"):      database,
		shards("80-", "-"):                 database,
	} {
		require.Equal(t, want, Fault(&gateError{1105, [5]byte([]byte("HY000")), text}), text)
	}
}
