package dialect

import (
	"context"
	"database/sql"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/tables/outboxes"
	"github.com/watermill-idempotency/idempotency/internal/testkit/goldentest"
)

func TestGoldenFailure(t *testing.T) {
	t.Parallel()
	for name, d := range map[string]Dialect{
		"postgresql":     postgreSQL{table: "shop.idempotency_outbox"},
		"mysql":          mySQL{table: "`shop`.idempotency_outbox"},
		"vitess_sharded": vitess{mySQL: mySQL{table: "`shop`.idempotency_outbox"}, isSharded: true},
		"sqlite":         &sqlite{table: "main.idempotency_outbox"},
	} {
		server := goldentest.NewServer(t, name)
		server.Answer(goldentest.Answers{
			"select store.prefix":      {"shop."},
			"using utf8mb4":            {1},
			"position, ":               {"A", "{}", "", nil, nil},
			"idempotency_outbox where": {1},
		})
		f := server.NewFile()
		writer := d.FailureWriter()

		isSaved, err := writer.Update(t.Context(), unboundSession{server.DB}, &outboxes.Attempt{Number: 1}, nil)

		f.Add("Update")(err)
		require.True(t, isSaved)
		f.Add("Owner")(writer.Owner(t.Context(), unboundSession{server.DB}, []string{"shipping."}))
		f.Add("ReplaceOwner")(writer.ReplaceOwner(t.Context(), unboundSession{server.DB}, []string{""}, []string{"", "ship"}))
		f.Check(t, "failure_"+name)
	}
}

// unboundSession leaves out the arguments, one of which is random.
type unboundSession struct{ db *sql.DB }

func (s unboundSession) Exec(ctx context.Context, statement string, _ ...any) error {
	_, err := s.db.ExecContext(ctx, statement)
	return err
}

func (s unboundSession) QueryContext(ctx context.Context, query string, _ ...any) (*sql.Rows, error) {
	return s.db.QueryContext(ctx, query)
}
