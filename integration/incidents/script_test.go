package incidents

import (
	"fmt"
	"net/url"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/testkit/commandtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/postgres"
)

// Each version of jq rewrites some of these values.
func TestScriptChangesOnlyItsField(t *testing.T) {
	t.Parallel()
	const rest = `"order":1234567890123456789,"price":1.10,"big":1e2,"city":"Troms\u00f8\/ø","note":"\"zip\":1"`
	cases := [][2]string{
		{`{` + rest + `,"zip":10115}`, `{` + rest + `,"zip":"10115"}`},
		{"{\n  \"zip\": 1234567890123456789,\n  \"old\": {\"zip\": 1}\n}\n", "{\n  \"zip\": \"1234567890123456789\",\n  \"old\": {\"zip\": 1}\n}\n"},
		{`{"old":{"zip":1},"zip":2}`, ""},
		{`{"old":{"zip":1},"zip":"2"}`, ""},
	}
	database := must(url.Parse(pgtest.URL(t)))
	database.Path = pgtest.Database(t, "")
	table := parked.Store(must(postgres.Open(t.Context(), pgtest.Open(t, must(pgxpool.ParseConfig(database.String())))))).ParkingTable()
	for i, c := range cases {
		e := parked.Event{Name: labels, SubscriberID: labels, EventID: fmt.Sprint("O-", i), Message: message.NewMessage("", []byte(c[0]))}
		require.NoError(t, table.Park(t.Context(), e, parked.Failure{State: parked.Stuck, Error: "no zip"}, parked.Limits{}))
	}

	s := &shop{t: t, dir: copyScripts(t), command: commandtest.Build(t).With("DATABASE_URL=" + database.String())}
	s.runBlock("is_malformed=")

	for i, c := range cases {
		require.Equal(t, c[1], string(must(table.Content(t.Context(), int64(i+1), 1000)).Correction))
	}
}
