package pauses_test

import (
	"io"
	"strconv"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/killtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/operator"
	"github.com/watermill-idempotency/idempotency/postgres"
)

// A customer places and cancels an order before the first command and after each. Only the steps of docs/guides/pause.md cancel all.
func TestOtherHandlersOvertake(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		commands []string
		wantOpen int
	}{
		"as the guide says":      {[]string{"pause cancel", "pause place", "resume place", "resume cancel"}, 0},
		"only one is paused":     {[]string{"pause place", "resume place"}, 1},
		"wrong order of pauses":  {[]string{"pause place", "pause cancel", "resume place", "resume cancel"}, 1},
		"wrong order of resumes": {[]string{"pause cancel", "pause place", "resume cancel", "resume place"}, 2},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := startShop(t)

			s.placeAndCancel()
			for _, command := range test.commands {
				s.run(command)
				s.placeAndCancel()
			}

			require.Equal(t, test.wantOpen, s.count("orders where state = 'open'"))
			require.Equal(t, s.sent-test.wantOpen, s.count("orders where state = 'cancelled'"))
		})
	}
}

// A shop has the handlers "place" and "cancel", each with a topic of its name.
type shop struct {
	t        *testing.T
	store    *postgres.Store
	broker   *gochannel.GoChannel
	log      logtest.Log
	isPaused map[string]bool
	sent     int
}

func startShop(t *testing.T) *shop {
	t.Helper()
	pool := pgtest.Open(t, killtest.Must(pgxpool.ParseConfig(pgtest.URL(t)+"&pool_max_conns=3&search_path="+pgtest.Schema(t))))
	killtest.Must(pool.Exec(t.Context(), "create table orders (id text, state text)"))
	s := &shop{
		t: t, store: killtest.Must(postgres.Open(t.Context(), pool)),
		broker: gochannel.NewGoChannel(gochannel.Config{}, nil), isPaused: map[string]bool{},
	}
	router := killtest.NewRouter(s.store, idempotency.WithPause(), idempotency.WithLogger(s.log.Logger()))
	for handler, statement := range map[string]string{
		"place":  "insert into orders values ($1, 'open')",
		"cancel": "update orders set state = 'cancelled' where id = $1",
	} {
		router.AddConsumerHandler(handler, handler, s.broker, func(msg *message.Message) error {
			_, err := s.store.DB().Exec(msg.Context(), statement, msg.UUID)
			return err
		})
	}
	ended := make(chan error, 1)
	go func() { ended <- router.Run(t.Context()) }()
	t.Cleanup(func() { require.NoError(t, await.Receive(t, ended)) })
	await.Receive(t, router.Running())
	return s
}

// placeAndCancel returns when each handler that is not paused has no lag.
func (s *shop) placeAndCancel() {
	s.sent++
	for _, handler := range []string{"place", "cancel"} {
		require.NoError(s.t, s.broker.Publish(handler, message.NewMessage(strconv.Itoa(s.sent), nil)))
		if !s.isPaused[handler] {
			await.Value(s.t, s.sent, func() int { return s.count("idempotency_claim where subscriber_id = '" + handler + "'") })
		}
	}
}

// run waits for the service's log, because a busy machine may notice a pause after the command has ended.
func (s *shop) run(command string) {
	verb, handler, _ := strings.Cut(command, " ")
	notices := func() int { return len(s.log.With(stateLines[verb+"d"])) }
	before := notices()
	require.NoError(s.t, operator.Run(s.t.Context(), s.store, []string{verb, handler, "--yes"}, strings.NewReader(""), io.Discard))
	await.Value(s.t, before+1, notices)
	s.isPaused[handler] = verb == "pause"
}

func (s *shop) count(from string) (n int) {
	require.NoError(s.t, s.store.DB().QueryRow(s.t.Context(), "select count(*) from "+from).Scan(&n))
	return n
}
