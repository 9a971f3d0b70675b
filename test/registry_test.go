package idempotency_test

import (
	"context"
	"errors"
	"runtime"
	"testing"
	"time"
	"weak"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
)

func TestSubscriberIDOfARouter(t *testing.T) {
	t.Parallel()
	build := func(t *testing.T, b *bundle, handler string) *router {
		t.Helper()
		r := newRouter(t)
		b.Install(r.Router)
		r.addConsumer(handler, "orders", createLabel)
		return r
	}

	inBubble(t, "IsFreeWhenItsLastRouterHasClosed", func(t *testing.T) {
		b := setup(t, subscriber)
		first, second := build(t, b, "old"), build(t, b, "old")
		first.start(t)
		second.start(t)
		first.publish(t, "orders", order("1"))

		require.NoError(t, first.Close())
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		require.ErrorIs(t, build(t, b, "new").Run(ctx), idempotency.ErrSetup)
		require.NoError(t, second.Close())

		build(t, b, "new").start(t)
	})

	inBubble(t, "IsFreeAfterAWrongSetup", func(t *testing.T) {
		b := setup(t, subscriber)
		r := build(t, b, "old")
		setup(t).Install(r.Router, "missing")
		require.ErrorIs(t, r.Run(t.Context()), idempotency.ErrSetup)

		build(t, b, "new").start(t)
	})
}

func TestMiddlewareKeepsNoClosedRouterInMemory(t *testing.T) {
	t.Parallel()
	b := setup(t)
	closed := func() weak.Pointer[message.Router] {
		r := newRouter(t)
		b.Install(r.Router)
		r.addConsumer("shipping", "orders", createLabel)
		go func() { <-r.Running(); r.done <- r.Close() }()
		require.NoError(t, errors.Join(r.Run(t.Context()), <-r.done))
		return weak.Make(r.Router)
	}()

	await.True(t, func() bool { runtime.GC(); return closed.Value() == nil })
	runtime.KeepAlive(b)
}

func TestRouterIsReleasedAfterAnotherPluginFails(t *testing.T) {
	t.Parallel()
	b := setup(t, subscriber)
	errPlugin := errors.New("plugin failed")

	run := func(handler string) (weak.Pointer[message.Router], error) {
		r := newRouter(t)
		b.Install(r.Router)
		r.AddPlugin(func(*message.Router) error { return errPlugin })
		r.addConsumer(handler, "orders", createLabel)
		return weak.Make(r.Router), r.Run(t.Context())
	}

	failed, err := run("old")
	require.ErrorIs(t, err, errPlugin)

	await.True(t, func() bool {
		runtime.GC()
		return failed.Value() == nil
	}, "the router is still in memory")

	// Run only reaches the failing plugin if Install could reserve the subscriber ID.
	await.True(t, func() bool {
		_, err := run("new")
		return errors.Is(err, errPlugin)
	}, "the subscriber ID is still reserved")
}
