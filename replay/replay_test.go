package replay_test

import (
	"bytes"
	"context"
	"errors"
	"io"
	"slices"
	"strings"
	"testing"
	"testing/iotest"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/components/cqrs"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/parking"
	"github.com/watermill-idempotency/idempotency/postgres"
	"github.com/watermill-idempotency/idempotency/replay"
)

func TestReplayEndsLikeARunWithoutTheBug(t *testing.T) {
	t.Parallel()

	setups := map[string]func(s *shop){
		"plain":        func(*shop) {},
		"database/sql": (*shop).useSQLStore,
		"batch": func(s *shop) {
			s.addHandlers = func(router *message.Router, sub message.Subscriber) {
				idempotency.AddOrderedBatchHandler(router, "label", "orders", sub, func(messages []*message.Message) (err error) {
					for _, msg := range messages {
						err = errors.Join(err, s.handle(msg))
					}
					return err
				})
			}
		},
		"CQRS": func(s *shop) {
			s.addHandlers = func(router *message.Router, sub message.Subscriber) {
				processor, err := cqrs.NewEventProcessorWithConfig(router, cqrs.EventProcessorConfig{
					GenerateSubscribeTopic: func(cqrs.EventProcessorGenerateSubscribeTopicParams) (string, error) { return "orders", nil },
					SubscriberConstructor:  func(cqrs.EventProcessorSubscriberConstructorParams) (message.Subscriber, error) { return sub, nil },
					Marshaler:              orderMarshaler{},
				})
				require.NoError(s.t, err)
				require.NoError(s.t, processor.AddHandlers(cqrs.NewEventHandler("label", func(ctx context.Context, o *order) error {
					return s.write(ctx, *o)
				})))
			}
		},
		"middleware": func(s *shop) {
			s.use(middleware.CorrelationID, middleware.Retry{MaxRetries: 1}.Middleware, middleware.Timeout(time.Minute))
		},
		"another role": func(s *shop) {
			s.sql("grant usage on schema " + s.value("select current_schema()") + " to pg_monitor")
			s.sql("grant all on label, item, customer, last_order to pg_monitor")
			s.before = func(msg *message.Message) error { return s.exec(msg.Context(), "set local role pg_monitor") }
		},
		"simple protocol": func(s *shop) {
			config := s.pool.Config()
			s.pool.Close()
			config.ConnConfig.DefaultQueryExecMode = pgx.QueryExecModeSimpleProtocol
			s.connect(config)
		},
		"two connections": func(s *shop) {
			config := s.pool.Config()
			s.pool.Close()
			config.MaxConns = 2
			config.ConnConfig.DefaultQueryExecMode = pgx.QueryExecModeExec
			s.connect(config)
		},
		"repeatable read": func(s *shop) {
			config := s.pool.Config()
			s.pool.Close()
			config.ConnConfig.RuntimeParams["default_transaction_isolation"] = "repeatable read"
			s.connect(config)
		},
	}

	for name, setUp := range setups {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newShop(t)
			setUp(s)
			s.incident()

			out := s.succeeds(whole)

			s.requireRight()
			require.Contains(t, out, "Run 9 events from orders again")
			require.Contains(t, out, "label: 9 rows removed, 9 inserted")
			require.Equal(t, "(12,orders)", s.table("(select count(*), topic from idempotency_claim group by topic)"))
			require.Equal(t, "replay replay-finished resume", s.value("select string_agg(action, ' ' order by changed_at) from idempotency_change"))
			require.Empty(t, s.log.With("level=ERROR"))

			s.deliver(s.archive...)
			s.requireRight()
		})
	}
}

type orderMarshaler struct{ cqrs.JSONMarshaler }

func (m orderMarshaler) NameFromMessage(*message.Message) string { return m.Name(order{}) }

func TestReplayRunsOnlyWhatItHasUndone(t *testing.T) {
	t.Parallel()
	s := newShop(t).incident()
	want := slices.Clone(s.archive)
	s.cli("skip " + handler + " skipped")

	// Neither the conflict, which comes first, nor the copy or the unprocessed event may run.
	s.archive = slices.Insert(s.archive, 0, newOrder("o-05", order{Cents: 777}))
	s.archive = slices.Insert(s.archive, 8, s.archive[6], newOrder("skipped", order{Cents: 1}), newOrder("dead", order{Cents: 1}))
	s.options = append(s.options, idempotency.WithReplayHorizon(time.Second, func(*message.Message, string) (time.Time, error) {
		return time.Unix(1, 0), nil
	}))
	s.succeeds(whole)

	s.archive = want
	s.requireRight()
}

func TestReplayContinuesWhereItStopped(t *testing.T) {
	t.Parallel()

	for _, again := range []string{whole, ""} {
		s := newShop(t).incident()
		s.stopAt("o-07", whole)
		require.Equal(t, "7", s.value("select count(*) from label"))
		require.Equal(t, "0", s.value("select count(*) from idempotency_failure"))

		s.refuses("--since "+anHourAgo()+" --yes", "use --put-back and start again")
		s.refuses("--table customer --yes", "use --put-back and start again")
		require.Contains(t, s.succeeds(again), "5 of 5 events")
		s.requireRight()
	}
}

func TestCanceledReplayContinues(t *testing.T) {
	t.Parallel()
	s := newShop(t).incident()

	ctx, cancel := context.WithCancel(t.Context())
	s.before = func(msg *message.Message) error {
		if msg.UUID == "o-07" {
			cancel()
			return idempotency.Unavailable(errors.New("the rates service is down"))
		}
		return nil
	}
	_, err := s.run(ctx, nil, whole)
	require.ErrorIs(t, err, context.Canceled)

	s.before = nil
	s.succeeds(whole)
	s.requireRight()
}

func TestCancelingEndsTheQuestion(t *testing.T) {
	t.Parallel()
	s := newShop(t).incident()

	ctx, cancel := context.WithCancel(t.Context())
	silence := readerFunc(func([]byte) (int, error) {
		cancel()
		<-t.Context().Done()
		return 0, io.EOF
	})
	_, err := s.run(ctx, silence, "--since SINCE"+allTables)

	require.ErrorContains(t, err, "Nothing was changed")
	require.Empty(t, s.pauses())
}

func TestReplaySurvivesALostConnection(t *testing.T) {
	t.Parallel()
	s := newShop(t).incident()

	isCut := false
	s.before = func(msg *message.Message) error {
		if msg.UUID != "o-07" || isCut {
			return nil
		}
		isCut = true
		return s.exec(msg.Context(), "select pg_terminate_backend(pg_backend_pid())")
	}
	s.succeeds(whole)
	s.requireRight()
}

func TestMiddlewareThatDropsEvents(t *testing.T) {
	t.Parallel()
	s := newShop(t)
	filter := func(next message.HandlerFunc) message.HandlerFunc {
		return func(msg *message.Message) ([]*message.Message, error) {
			if msg.UUID == "o-07" {
				return nil, nil
			}
			return next(msg)
		}
	}
	s.use(filter)
	s.incident()

	s.use(middleware.InstantAck)
	s.stops(rebuild, "leave out middleware")

	s.use(filter)
	require.Contains(t, s.succeeds(rebuild), "dropped 1 events")
	s.archive = slices.Delete(s.archive, 7, 8)
	s.requireRight()
}

func TestLaterEventsDontOvertakeOneThatHasLeftTheHistory(t *testing.T) {
	t.Parallel()
	s := newShop(t).incident()
	s.stopAt("o-07", whole)

	s.archive = slices.Delete(s.archive, 7, 8)
	s.refuses("", `no longer has 1 of the 5 events, such as "o-07"`)

	s.cli("skip " + handler + " o-07")
	s.succeeds("")
	s.requireRight()
}

func TestDiscardingAConflictDoesntSkipTheUndoneEvent(t *testing.T) {
	t.Parallel()
	s := newShop(t)
	s.addHandlers = func(router *message.Router, sub message.Subscriber) {
		router.AddConsumerHandler("label", "orders", parking.Wrap(sub, parking.WithoutOrder()), s.handle)
	}
	s.incident().deliver(newOrder("o-07", order{Cents: 999}))

	s.stopAt("o-05", whole)
	s.cli("discard-parked " + handler + " o-07")

	s.succeeds("")
	s.requireRight()
}

func TestNestedHandlerStopsTheReplay(t *testing.T) {
	t.Parallel()
	s := newShop(t).incident()

	idem, err := idempotency.New(s.store, idempotency.WithSubscriberID(handler))
	require.NoError(t, err)
	nested := idem.Middleware(func(*message.Message) ([]*message.Message, error) { return nil, nil })
	s.before = func(msg *message.Message) error {
		_, err := nested(message.NewMessageWithContext(msg.Context(), "part of "+msg.UUID, nil))
		return err
	}

	s.stops(whole, "passes another event")
}

func TestFailedEventIsntDeadLettered(t *testing.T) {
	t.Parallel()
	s := newShop(t).incident()
	poison, err := middleware.PoisonQueue(&s.published, "dead")
	require.NoError(t, err)
	s.use(poison)

	s.stopAt("o-07", whole)
	require.Zero(t, s.published.Load())
}

func TestOtherHandlersWaitAndKeepTheirOwnPauses(t *testing.T) {
	t.Parallel()
	s := newShop(t).incident()
	s.sql("insert into idempotency_claim (subscriber_id, event_id, topic) values ('billing.refund', 'e', 't')")
	s.addHandlers = func(router *message.Router, sub message.Subscriber) {
		router.AddConsumerHandler("label", "orders", sub, s.handle)
		router.AddConsumerHandler("cancel", "cancellations", sub, s.handle)
		router.AddConsumerHandler("deadline", "deadlines", sub, s.handle)
	}
	s.cli("pause shipping.deadline")
	s.cli("pause " + handler)

	var atQuestion string
	_, err := s.run(t.Context(), readerFunc(func([]byte) (int, error) {
		atQuestion = s.pauses()
		return 0, io.EOF
	}), "--since SINCE"+allTables)
	require.ErrorContains(t, err, "wasn't confirmed")
	require.Contains(t, atQuestion, "(paused) shipping.cancel")
	require.Equal(t, "(paused) shipping.deadline, (paused) shipping.label", s.pauses())

	s.stopAt("o-07", whole)
	for _, id := range []string{"billing.refund", "shipping.cancel", handler} {
		_, _, err := s.store.Claim(t.Context(), idempotency.Claim{Key: idempotency.Key{SubscriberID: id, EventID: "new"}})
		require.ErrorContains(t, err, "paused")
	}

	_, err = s.run(t.Context(), nil, "")
	require.NoError(t, err)
	require.Equal(t, "(paused) shipping.deadline", s.pauses())

	s.stopAt("o-07", whole+" --others-keep-running")
	require.Equal(t, "(paused) shipping.deadline, (paused) shipping.label, (replaying) shipping.label", s.pauses())
}

func TestEventsThatOvertookTheReplayAreReported(t *testing.T) {
	t.Parallel()
	s := newShop(t).incident()
	s.stopAt("o-07", whole)

	// This is all that the previous release's resume does.
	s.sql("delete from idempotency_claim where subscriber_id like '(paused)%'")
	s.receive(1)

	_, err := s.run(t.Context(), nil, "--put-back")
	require.ErrorContains(t, err, "can only be finished")
	_, err = s.run(t.Context(), nil, whole)
	require.ErrorContains(t, err, "1 new events ran ahead")

	s.succeeds(whole + " --discard-changes")
	s.requireRight()
}

func TestOnlyOneCommandRunsAtATime(t *testing.T) {
	t.Parallel()
	s := newShop(t).incident()

	var second error
	answer := readerFunc(func(p []byte) (int, error) {
		_, second = s.run(t.Context(), nil, "--put-back")
		return copy(p, " Yes\r\n"), nil
	})
	_, err := s.run(t.Context(), answer, "--since SINCE"+allTables)

	require.NoError(t, err)
	require.ErrorContains(t, second, "another replay command is running")
	s.requireRight()
}

type readerFunc func(p []byte) (int, error)

func (f readerFunc) Read(p []byte) (int, error) { return f(p) }

func TestMistakesChangeNothing(t *testing.T) {
	t.Parallel()
	s := newShop(t).incident()

	for line, want := range map[string]string{
		"":                                   "add --since TIME or --rebuild",
		"--put-back":                         "no unfinished replay",
		"--since yesterday":                  "needs a time in the past with a time zone",
		"--since SINCE --rebuild":            "either --since or --rebuild",
		"--since SINCE --table label item":   "give each table its own flag",
		"--since SINCE --table label,item":   "label,item",
		"--since SINCE --table lable":        `"lable" isn't one of your tables`,
		"--rebuild --table idempotency_call": "isn't one of your tables",
		"--rebuild --yes":                    "needs a --table",
		"--since SINCE --table customer":     "has no event_id column",
		"--since SINCE --undo-sql missing":   "no such file",
		"--since SINCE --table label --yes":  "also writes to",
		whole + " --since " + anHourAgo():    "no claims before",
		whole + " --since " + s.now():        "no events since",
		"--since SINCE" + allTables:          "wasn't confirmed",
	} {
		s.refuses(line, want)
	}

	const flags = "--since SINCE --yes --table label --table item --overwrites last_order --undo-sql "
	s.refuses(flags+s.file("begin; update customer set cents = 0; commit;"), "without BEGIN or COMMIT")
	s.refuses(flags+s.file("truncate customer"), "can't be put back")

	s.archive = s.archive[5:]
	s.refuses(whole, "no longer has 2 of the 9 events")
	s.refuses("--rebuild --yes --table label", "no longer has 5 of the 12 events")
	require.Equal(t, "0", s.value("select count(*) from idempotency_replay"))
}

func TestRouterMustBeFitForAReplay(t *testing.T) {
	t.Parallel()
	s := newShop(t)
	run := func(router *message.Router, args ...string) error {
		return replay.Run(t.Context(), router, args, iotest.ErrReader(io.EOF), io.Discard)
	}
	router := func() *message.Router {
		router, _ := s.router(unusable{})
		return router
	}

	require.ErrorContains(t, run(router(), "shipping.lable", "--rebuild"), `it has ["shipping.label"]`)
	require.ErrorContains(t, run(router(), "--rebuild", handler), "pass WithHistory")
	require.ErrorContains(t, run(router()), "expected the handler's subscriber ID")
	require.ErrorContains(t, run(message.NewDefaultRouter(watermill.NopLogger{}), handler), "one middleware's Install")

	var help bytes.Buffer
	require.NoError(t, replay.Run(t.Context(), router(), []string{"--help"}, nil, &help))
	require.True(t, strings.HasPrefix(help.String(), "Usage:"))

	s.store = idempotencytest.NewMemStore()
	require.ErrorContains(t, run(router(), handler, "--rebuild"), "single PostgreSQL database")
}

func TestRowsFromASavepointNeedConsent(t *testing.T) {
	t.Parallel()
	s := newShop(t)
	store, ok := s.store.(*postgres.Store)
	require.True(t, ok)
	s.exec = func(ctx context.Context, query string, args ...any) error {
		tx, err := store.DB().Begin(ctx)
		if err != nil {
			return err
		}
		_, err = tx.Exec(ctx, query, args...)
		return errors.Join(err, tx.Commit(ctx))
	}
	s.incident()

	require.Contains(t, s.refuses(whole, "--discard-changes"), "or in a savepoint")

	// The stamps can't show the forgotten table either, but the first event does.
	s.refuses("--since SINCE --yes --discard-changes --table label --table item --overwrites last_order", "also writes to")

	s.succeeds(whole + " --discard-changes")
	s.requireRight()
}
