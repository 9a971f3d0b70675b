package drivertest

import (
	"context"
	"crypto/rand"
	"database/sql"
	"fmt"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/sqltest"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

// subject is a store whose DB() a test compares with its pool.
type subject struct {
	sqltest.Backend
	name string // of the database and the driver
}

// onDrivers runs a test for each driver whose name contains one of the words, or for all.
func onDrivers(t *testing.T, words string, test func(t *testing.T, s subject)) {
	t.Helper()
	onPostgreSQL := func(t *testing.T, driver string) sqltest.Backend {
		schema := pgtest.Schema(t)
		return sqltest.Open(t, openDB(t, driver, pgtest.URL(t)+"&search_path="+schema, 16), sqlstore.PostgreSQL(), schema)
	}
	for _, d := range []struct {
		name, argument string
		open           func(*testing.T, string) sqltest.Backend
	}{
		{"PostgreSQL-pgx", "pgx", onPostgreSQL},
		{"PostgreSQL-pq", "postgres", onPostgreSQL},
		{"MySQL-default", "", openMySQL},
		{"MySQL-multi", "multiStatements=true&interpolateParams=true&parseTime=true", openMySQL},
		{"SQLite-modernc", "sqlite", openFile},
		{"SQLite-mattn", "sqlite3", openFile},
	} {
		if s := (subject{name: d.name}); s.is(words) {
			t.Run(d.name, func(t *testing.T) {
				t.Parallel()
				s.Backend = d.open(t, d.argument)
				t.Cleanup(func() { require.NoError(t, s.DB().Close()) })
				test(t, s)
			})
		}
	}
}

func (s subject) is(words string) bool {
	for word := range strings.SplitSeq(words, " ") {
		if strings.Contains(s.name, word) {
			return true
		}
	}
	return false
}

// bind numbers the placeholders of a statement if the database needs that.
func (s subject) bind(text string) string {
	for n := 1; s.is("PostgreSQL") && strings.Contains(text, "?"); n++ {
		text = strings.Replace(text, "?", fmt.Sprint("$", n), 1)
	}
	return text
}

// repository is code that knows nothing of the library.
type repository func(ctx context.Context, db *sql.DB) error

// subscribe returns a function that runs the repository for an event. The subscriber is new and has no retries.
func (s subject) subscribe(t require.TestingT, r repository) func(eventID string) error {
	idem, err := idempotency.New(s.Store, idempotency.WithSubscriberID(rand.Text()), idempotency.WithRetries(0), idempotency.WithLogger(watermill.NopLogger{}))
	require.NoError(t, err)
	handle := idem.Middleware(func(msg *message.Message) ([]*message.Message, error) { return nil, r(msg.Context(), s.DB()) })
	return func(eventID string) error {
		_, err := handle(message.NewMessage(eventID, nil))
		return err
	}
}
