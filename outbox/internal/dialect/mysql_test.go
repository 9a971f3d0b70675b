package dialect

import (
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/database/handlertx"
	"github.com/watermill-idempotency/idempotency/internal/testkit/goldentest"
)

func TestStoreLocationFollowsAFailover(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		server := goldentest.NewServer(t, "mysql")
		tx, err := server.DB.BeginTx(t.Context(), nil)
		require.NoError(t, err)
		defer func() { require.NoError(t, tx.Rollback()) }()

		// Even a refused statement marks the context as having reached an event's transaction.
		ctx, _ := handlertx.WatchJoining(t.Context())
		event := &handlertx.EventTx{Session: handlertx.EndedSession(handlertx.ErrRefused)}
		require.Error(t, event.Run(ctx, handlertx.Source{}, "", nil, nil))

		m := mySQL{storeLocations: new(sync.Map)}
		locateOn := func(host string) string {
			server.Answer(goldentest.Answers{"select @@hostname": {host, "3306", "1"}})
			loc, err := m.locateInsert(ctx, tx)
			require.NoError(t, err)
			return loc.Server
		}

		require.Equal(t, "a:3306/1", locateOn("a"))
		require.Equal(t, "a:3306/1", locateOn("b"))

		<-time.After(storeLocationLifetime)
		require.Equal(t, "b:3306/1", locateOn("b"))

		_, err = m.Locate(ctx, tx)
		require.NoError(t, err)
		require.Equal(t, "c:3306/1", locateOn("c"))

		// A failed query is reported, and leaves nothing behind for the next event.
		<-time.After(storeLocationLifetime)
		server.Answer(goldentest.Answers{"select @@hostname": {errReplica}})
		_, err = m.locateInsert(ctx, tx)
		require.ErrorIs(t, err, errReplica)
		require.Equal(t, "d:3306/1", locateOn("d"))

		// Steady traffic doesn't extend a result's life.
		<-time.After(storeLocationLifetime / 2)
		require.Equal(t, "d:3306/1", locateOn("e"))
		<-time.After(storeLocationLifetime / 2)
		require.Equal(t, "e:3306/1", locateOn("e"))

		// The user's own transactions may come from any pool.
		ctx = t.Context()
		require.Equal(t, "f:3306/1", locateOn("f"))
		require.Equal(t, "g:3306/1", locateOn("g"))
	})
}

// The servers of the other tests are shared, so none of them can become read-only.
func TestPeekDistrustsAReplicaOfMySQL(t *testing.T) {
	t.Parallel()
	for readOnly, want := range map[string]error{"0": nil, "OFF": nil, "1": errReplica, "ON": errReplica} {
		server := goldentest.NewServer(t, "mysql")
		server.Answer(goldentest.Answers{"@@read_only": {nil, true, readOnly}})
		conn, err := server.DB.Conn(t.Context())
		require.NoError(t, err)

		_, err = mySQL{}.Peek(t.Context(), conn)

		require.Equal(t, want, err, readOnly)
		require.NoError(t, conn.Close())
	}
}
