package batchtest

import (
	"database/sql"
	"fmt"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/internal/wait"
)

// If a crowd of events asks for the few connections at once, most of them wait for longer than the timeout.
const (
	crowd, fewConns       = 32, 3
	callTime, callTimeout = 300 * time.Millisecond, time.Second
)

// A batch with one bad event fails while the next one waits. If its events all ran at once, they would time out or conflict.
func testBadEventTakesNoOthers(level sql.IsolationLevel, outer ...message.HandlerMiddleware) func(t *testing.T, d dbtest.Driver) {
	return func(t *testing.T, d dbtest.Driver) {
		b := openCounter(t, d, fewConns, level)
		var runs, healthyFailures atomic.Int64
		s := serve(t, b.store, func(s *service, router *message.Router) {
			router.AddMiddleware(outer...)
			idempotency.AddBatchHandler(router, "count", "views", s, func(msgs []*message.Message) error {
				runs.Add(1)
				err := b.callAndCount(msgs...)
				if slices.ContainsFunc(msgs, func(msg *message.Message) bool { return msg.UUID == "a10" }) {
					return errPaper
				}
				if err != nil {
					healthyFailures.Add(1)
				}
				return err
			})
		})

		first := s.send(crowdOf("a")...)
		// The simulated clock passes this point only after the first batch has begun.
		<-time.After(callTime / 2)
		nacked := s.settle(append(first, s.send(crowdOf("b")...)...))

		require.Equal(t, []string{"a10"}, nacked)
		require.Zero(t, healthyFailures.Load())
		require.Less(t, int(runs.Load()), crowd/2, "the events ran one by one")
		require.Equal(t, 2*crowd-1, dbtest.SelectInt(t, b.Pool, "select n from counter"))
	}
}

func testWaitForAConnectionLeavesTheTimeout(t *testing.T, d dbtest.Driver) {
	b := openCounter(t, d, fewConns, sql.LevelReadCommitted)
	s := serve(t, b.store, func(s *service, router *message.Router) {
		router.AddMiddleware(middleware.Timeout(callTimeout))
		router.AddConsumerHandler("count", "views", s, func(msg *message.Message) error {
			// This event shows that the timeout still applies.
			if msg.UUID == "slow" {
				wait.Sleep(msg.Context(), callTimeout)
			}
			return b.callAndCount(msg)
		})
	})

	require.Equal(t, []string{"slow"}, s.deliver(append(crowdOf("a"), "slow")...))

	require.Equal(t, crowd, dbtest.SelectInt(t, b.Pool, "select n from counter"))
}

func crowdOf(prefix string) []string {
	ids := make([]string, crowd)
	for i := range ids {
		ids[i] = fmt.Sprint(prefix, i)
	}
	return ids
}

// callAndCount waits for another service, and then updates the row that all events share.
func (b backend) callAndCount(msgs ...*message.Message) error {
	ctx := msgs[0].Context()
	if !wait.Sleep(ctx, callTime) {
		return ctx.Err()
	}
	return b.exec(ctx, fmt.Sprint("update counter set n = n + ", len(msgs)))
}
