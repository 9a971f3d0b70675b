package idempotency_test

import (
	"context"
	"errors"
	"slices"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/parked"
)

const callbackSkipped = "not running the event's OnFinalFailure callback"

var errNoAddress = idempotency.Permanent(errors.New("no such address"))

// markFailed is a callback that records the failure in its transaction.
func markFailed(ctx context.Context, _ error) error { return record(ctx, "failed") }

// withCallback registers callback and then runs handler.
func withCallback(callback func(context.Context, error) error, handler message.HandlerFunc) message.HandlerFunc {
	return func(msg *message.Message) ([]*message.Message, error) {
		if err := idempotency.OnFinalFailure(msg.Context(), callback); err != nil {
			return nil, err
		}
		return handler(msg)
	}
}

// failsWith returns a handler that writes a label, and returns each error once before it succeeds.
func failsWith(errs ...error) message.HandlerFunc {
	return writeThen(func(*message.Message) (_ []*message.Message, err error) {
		if len(errs) > 0 {
			err, errs = errs[0], errs[1:]
		}
		return nil, err
	})
}

// deliverTo passes event 1 through the middleware to handler.
func (b *bundle) deliverTo(handler message.HandlerFunc) error {
	msg := order("1")
	msg.Payload = []byte(theCall.Key)
	_, err := b.Middleware.Middleware(handler)(msg)
	return err
}

// lastRetryHooks marks a parked event's last retry, whose row can't be read at first.
type lastRetryHooks struct {
	retryHooks
	reads int
}

func (*lastRetryHooks) WouldBeStuck(parked.Verdict) bool { return true }

func (*lastRetryHooks) Park(context.Context, parked.Verdict) (parked.State, error) {
	return parked.Stuck, nil
}

func (h *lastRetryHooks) StoredError(context.Context) (string, error) {
	if h.reads++; h.reads == 1 {
		return "", errDown
	}
	return errPaper.Error(), nil
}

func TestFinalFailure(t *testing.T) {
	t.Parallel()

	inBubble(t, "RunsTheLastRunsCallbacksInOrder", func(t *testing.T) {
		b := setup(t, subscriber)
		recordCause := func(ctx context.Context, cause error) error {
			return errors.Join(record(ctx, cause.Error()), idempotency.OnFinalFailure(ctx, markFailed))
		}
		handler := withCallback(markFailed, withCallback(recordCause, failsWith(errPaper, errNoAddress)))

		require.NoError(t, b.deliverTo(handler))
		require.NoError(t, b.deliverTo(handler))

		require.Equal(t, []string{"failed", "no such address"}, b.store.Effects())
		require.Equal(t, []idempotency.Outcome{idempotency.Retried, idempotency.Retried, idempotency.Failed, idempotency.Duplicate}, b.outcomes())
		require.Equal(t, errNoAddress, b.observed()[2].Err)
		require.Len(t, b.logs.With("event has failed for good"), 1)
	})

	inBubble(t, "NeedsARunningHandler", func(t *testing.T) {
		var register func() error
		require.NoError(t, setup(t, subscriber).deliverTo(func(msg *message.Message) ([]*message.Message, error) {
			ctx := msg.Context()
			register = func() error { return idempotency.OnFinalFailure(ctx, markFailed) }
			require.ErrorContains(t, idempotency.OnFinalFailure(ctx, nil), "the callback must not be nil")
			return nil, nil
		}))

		require.ErrorIs(t, register(), idempotency.ErrTxEnded)
		require.ErrorIs(t, idempotency.OnFinalFailure(t.Context(), markFailed), idempotency.ErrNoTx)
	})

	inBubble(t, "YieldsToADuplicateThatSucceedsFirst", func(t *testing.T) {
		b, claims := setup(t, subscriber), 0
		b.store.claim = func(context.Context, idempotency.Claim) error {
			if claims++; claims == 2 {
				return b.deliverTo(createLabel)
			}
			return nil
		}

		require.NoError(t, b.deliverTo(withCallback(markFailed, failsWith(errNoAddress))))

		require.Equal(t, []string{"label for 1"}, b.store.Effects())
		require.NotContains(t, b.outcomes(), idempotency.Failed)
	})

	inBubble(t, "SurvivesALostResponseToCommit", func(t *testing.T) {
		b, notices := setup(t, subscriber), 0
		b.store.FailCommit(errDown)
		notify := func(ctx context.Context, _ error) error {
			return idempotency.AfterCommit(ctx, func(context.Context) error { notices++; return nil })
		}

		require.NoError(t, b.deliverTo(withCallback(markFailed, withCallback(notify, failsWith(errNoAddress)))))

		require.Equal(t, []string{"failed"}, b.store.Effects())
		require.Equal(t, 1, notices)
		require.Equal(t, []idempotency.Outcome{idempotency.Retried, idempotency.Retried, idempotency.Failed}, b.outcomes())
	})

	inBubble(t, "SurvivesAnOutageWhileDeciding", func(t *testing.T) {
		b, msg := setup(t, subscriber), order("1")
		msg.SetContext(context.WithValue(t.Context(), parked.HooksKey{}, &lastRetryHooks{}))

		_, err := b.Middleware.Middleware(withCallback(markFailed, failsWith(errPaper, errPaper)))(msg)

		require.NoError(t, err)
		require.Equal(t, []string{"failed"}, b.store.Effects())
	})

	inBubble(t, "ConcernsOnlyTheBadEventInABatch", func(t *testing.T) {
		b := setupBatching(t)
		b.then = func(msgs []*message.Message) (err error) {
			for i, id := range eventIDs(msgs) {
				callback := func(ctx context.Context, _ error) error { return record(ctx, id+" failed") }
				err = errors.Join(err, idempotency.OnFinalFailure(msgs[i].Context(), callback))
			}
			if slices.Contains(eventIDs(msgs), "bad") {
				return errNoAddress
			}
			return err
		}

		msgs := b.together(orders("a", "bad", "c", "d")...)

		require.Contains(t, b.called(), "a bad c d")
		require.Equal(t, "ack ack ack ack", replies(msgs))
		require.ElementsMatch(t, []string{"lone", "a", "bad failed", "c", "d"}, b.mem.Effects())
	})
}

func TestFailureThatIsNotFinal(t *testing.T) {
	t.Parallel()

	for name, retries := range map[string]int{"WithoutRetries": 0, "WithRetries": 3} {
		inBubble(t, "IsLeftToRetryAndTheBroker/"+name, func(t *testing.T) {
			b, r := setup(t, idempotency.WithRetries(retries)), newRouter(t)
			r.AddMiddleware(middleware.Retry{MaxRetries: 2}.Middleware)
			oneDelivery := slices.Repeat([]error{errPaper}, 3*(1+retries))
			r.addConsumer("shipping", "orders", withCallback(markFailed, failsWith(oneDelivery...)))
			b.Install(r.Router)
			r.start(t)

			r.publish(t, "orders", order("1"))
			wait(time.Hour)

			require.Equal(t, []string{"label for 1"}, b.store.Effects())
			require.Len(t, b.logs.With(callbackSkipped), 1)
		})
	}

	for name, err := range map[string]error{
		"DatabaseOutage": idempotency.Permanent(errDown),
		"QueryTimeout":   idempotency.Permanent(errSlow),
		"ServiceOutage":  idempotency.Unavailable(errPaper),
		"Setup":          idempotency.Permanent(idempotency.ErrSetup),
		"Conflict":       idempotency.Permanent(idempotency.ErrConflict),
		"UncertainCall":  idempotency.Permanent(idempotency.ErrUncertain),
	} {
		inBubble(t, name, func(t *testing.T) {
			b := setup(t, subscriber)

			_ = b.deliverTo(withCallback(markFailed, func(*message.Message) ([]*message.Message, error) { return nil, err }))
			require.NoError(t, b.deliverTo(createLabel))

			require.Equal(t, []string{"label for 1"}, b.store.Effects())
		})
	}

	// This subscriber doesn't cancel its messages' contexts, so only the router knows of the shutdown.
	inBubble(t, "Shutdown", func(t *testing.T) {
		b, r, in := setup(t), newRouter(t), make(eagerSubscriber)
		r.AddConsumerHandler("shipping", "orders", in, func(msg *message.Message) error {
			err := idempotency.OnFinalFailure(msg.Context(), markFailed)
			<-time.After(2 * time.Second)
			return errors.Join(err, errNoAddress)
		})
		b.Install(r.Router)
		r.start(t)
		msg := order("1")
		msg.SetContext(t.Context())

		in <- msg
		wait(time.Second)
		require.NoError(t, r.Close())
		wait(time.Minute)

		require.Equal(t, "nack", replies([]*message.Message{msg}))
		require.Empty(t, b.store.Effects())
	})

	inBubble(t, "NestedHandler", func(t *testing.T) {
		b := setup(t, subscriber)
		inner := b.Middleware.Middleware(withCallback(markFailed, failsWith(errNoAddress)))

		err := b.deliverTo(writeThen(func(msg *message.Message) ([]*message.Message, error) {
			part := order("part")
			part.SetContext(msg.Context())
			return inner(part)
		}))

		require.ErrorIs(t, err, errNoAddress)
		require.Empty(t, b.store.Effects())
	})

	inBubble(t, "ExpiredContextWithoutInstall", func(t *testing.T) {
		b := setup(t, subscriber)
		slow := withCallback(markFailed, func(*message.Message) ([]*message.Message, error) {
			<-time.After(time.Minute)
			return nil, errNoAddress
		})

		_, err := middleware.Timeout(time.Second)(b.Middleware.Middleware(slow))(order("1"))

		require.ErrorIs(t, err, errNoAddress, "a nack would bring the event back forever")
		require.Len(t, b.logs.With(callbackSkipped), 1)
	})
}

func TestFailingFinalFailureCallback(t *testing.T) {
	t.Parallel()

	for name, test := range map[string]struct {
		callback func(context.Context, error) error
		want     string
	}{
		"Error":   {func(context.Context, error) error { return errPaper }, "^out of paper; .*: no such address$"},
		"Panic":   {func(context.Context, error) error { panic("no order") }, "(?s)^panic: no order.*: no such address$"},
		"Decline": {func(_ context.Context, cause error) error { return cause }, "^no such address$"},
	} {
		inBubble(t, name, func(t *testing.T) {
			b := setup(t, subscriber)

			err := b.deliverTo(withCallback(markFailed, withCallback(test.callback, failsWith(errNoAddress))))

			require.ErrorIs(t, err, errNoAddress)
			require.Regexp(t, test.want, err.Error())
			require.NoError(t, b.deliverTo(createLabel))
			require.Equal(t, []string{"label for 1"}, b.store.Effects())
		})
	}

	for name, outage := range map[string]error{"DatabaseOutage": errDown, "ServiceOutage": idempotency.Unavailable(errPaper)} {
		inBubble(t, name, func(t *testing.T) {
			b, began := setup(t, subscriber, idempotency.WithRetries(0)), time.Now()
			recovers := func(context.Context, error) error {
				if time.Since(began) < 5*time.Minute {
					return outage
				}
				return nil
			}

			require.NoError(t, b.deliverTo(withCallback(markFailed, withCallback(recovers, failsWith(errNoAddress)))))

			require.Equal(t, []string{"failed"}, b.store.Effects())
		})
	}

	inBubble(t, "EndlessOutageIsNotPermanent", func(t *testing.T) {
		b := setup(t, subscriber)

		require.NoError(t, b.deliverTo(withCallback(func(context.Context, error) error { return errDown }, failsWith(errNoAddress))))

		last := b.observed()[len(b.observed())-1]
		require.Equal(t, idempotency.Returned, last.Outcome)
		require.ErrorContains(t, last.Err, "no such address")
		require.NotErrorIs(t, last.Err, idempotency.ErrPermanent)
	})
}

func TestFinalFailureWithRetry(t *testing.T) {
	t.Parallel()
	retry := middleware.Retry{MaxRetries: 3, InitialInterval: time.Second}.Middleware

	for name, test := range map[string]struct {
		errs          []error
		wantCallbacks int
		wantEffect    string
	}{
		"RetriesTheCallback":         {[]error{errPaper, errPaper}, 3, "failed"},
		"GivesUpAfterItsLastRetry":   {slices.Repeat([]error{errPaper}, 4), 4, "dead letter"},
		"AcceptsADecline":            {[]error{errNoAddress}, 1, "dead letter"},
		"AcceptsAPermanentError":     {[]error{idempotency.Permanent(errPaper)}, 1, "dead letter"},
		"AcceptsADeclineAfterARetry": {[]error{errPaper, errNoAddress}, 2, "dead letter"},
	} {
		inBubble(t, "Outside/"+name, func(t *testing.T) {
			b, r := setup(t, idempotency.WithRetries(0)), newRouter(t)
			runs, callbacks := 0, 0
			callback := func(context.Context, error) error {
				if callbacks++; callbacks <= len(test.errs) {
					return test.errs[callbacks-1]
				}
				return nil
			}
			poisonQueue, err := middleware.PoisonQueue(r.channel, "dead letters")
			require.NoError(t, err)
			r.AddMiddleware(poisonQueue, retry)
			r.addConsumer("shipping", "orders", withCallback(markFailed, withCallback(callback,
				func(*message.Message) ([]*message.Message, error) {
					runs++
					return nil, errNoAddress
				})))
			r.addConsumer("support", "dead letters", func(msg *message.Message) ([]*message.Message, error) {
				return nil, record(msg.Context(), "dead letter")
			})
			b.Install(r.Router)
			r.start(t)

			r.publish(t, "orders", order("1"))
			wait(time.Hour)

			require.Equal(t, []string{test.wantEffect}, b.store.Effects())
			require.Equal(t, test.wantCallbacks, callbacks)
			require.Equal(t, 1, runs)
		})
	}

	alwaysFails := func(*message.Message) ([]*message.Message, error) { return nil, errNoAddress }

	inBubble(t, "Inside/RunsOnlyTheLastRunsCallbacks", func(t *testing.T) {
		b := setup(t, subscriber)
		notify := func(ctx context.Context, _ error) error { return record(ctx, "notice") }

		require.NoError(t, b.deliverTo(withCallback(notify, retry(withCallback(markFailed, alwaysFails)))))

		require.Equal(t, []string{"notice", "failed"}, b.store.Effects())
	})

	inBubble(t, "Inside/KeepsCallbacksFromALoop", func(t *testing.T) {
		b := setup(t, subscriber)

		require.NoError(t, b.deliverTo(retry(withCallback(markFailed, withCallback(markFailed, alwaysFails)))))

		require.Equal(t, []string{"failed", "failed"}, b.store.Effects())
	})

	// Timeout hides Retry's runs, so they can't be told from a handler that registers in a loop.
	inBubble(t, "Inside/BehindTimeoutRunsNoCallback", func(t *testing.T) {
		b := setup(t, subscriber)

		err := b.deliverTo(middleware.Timeout(time.Hour)(retry(withCallback(markFailed, alwaysFails))))

		require.ErrorIs(t, err, errNoAddress)
		require.Empty(t, b.store.Effects())
		require.Len(t, b.logs.With(callbackSkipped, "once for each run"), 1)
	})
}

func TestFinalFailureWithCalls(t *testing.T) {
	t.Parallel()
	rejection := idempotency.Permanent(idempotency.ErrNotExecuted)
	answerWith := func(s *shop, err error) { s.answer = func(context.Context, int) error { return err } }

	inBubble(t, "FollowsACompletedCall", func(t *testing.T) {
		s := openShop(t)

		require.NoError(t, s.deliverTo(withCallback(markFailed, func(msg *message.Message) ([]*message.Message, error) {
			if _, err := s.pay(msg); err != nil {
				return nil, err
			}
			return nil, errNoAddress
		})))

		require.Len(t, s.charges, 1)
		require.Equal(t, []string{"failed"}, s.store.Effects())
	})

	inBubble(t, "FollowsARejectedCall", func(t *testing.T) {
		s := openShop(t)
		answerWith(s, rejection)

		require.NoError(t, s.deliverTo(withCallback(markFailed, s.pay)))

		require.Equal(t, []string{"failed"}, s.store.Effects())
	})

	inBubble(t, "LeavesACallThatMayHaveBeenExecuted", func(t *testing.T) {
		s := openShop(t)
		s.capture.Repeat = time.Hour

		// The second delivery's rejection says nothing about the first delivery's request.
		for _, err := range []error{idempotency.Permanent(errTimeout), rejection} {
			answerWith(s, err)
			require.ErrorIs(t, s.deliverTo(withCallback(markFailed, s.pay)), err)
		}

		require.Empty(t, s.store.Effects())
		require.Len(t, s.logs.With(callbackSkipped), 2)
	})

	inBubble(t, "LeavesACallThatCannotBeLookedUp", func(t *testing.T) {
		s := openShop(t)
		answerWith(s, rejection)
		var err error
		s.Middleware, err = idempotency.New(&batchingStore{Store: s.store, CallLedger: s.store}, subscriber, idempotency.WithLogger(s.logs.Brief()))
		require.NoError(t, err)

		require.ErrorIs(t, s.deliverTo(withCallback(markFailed, s.pay)), rejection)

		require.Empty(t, s.store.Effects())
	})

	inBubble(t, "LeavesACallWhoseResponseTheHandlerNeverSaw", func(t *testing.T) {
		s := openShop(t)

		err := s.deliverTo(withCallback(markFailed, func(msg *message.Message) ([]*message.Message, error) {
			if len(s.charges) > 0 {
				return nil, errNoAddress
			}
			return s.pay(msg)
		}))

		require.ErrorIs(t, err, errNoAddress)
		require.Empty(t, s.store.Effects())
	})

	inBubble(t, "MakesNoCall", func(t *testing.T) {
		s := openShop(t)
		refund := func(ctx context.Context, _ error) error {
			_, _ = s.capture.Once(ctx, "refund", payment{})
			return nil
		}

		err := s.deliverTo(withCallback(markFailed, withCallback(refund, failsWith(errNoAddress))))

		require.ErrorContains(t, err, "can't use Call.Once; publish a message")
		require.Empty(t, s.charges)
		require.Empty(t, s.store.Effects())
	})
}
