package outboxtest

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/forwardtest"
	"github.com/watermill-idempotency/idempotency/outbox"
)

func testBelongsToOneService(t *testing.T, d dbtest.Driver) {
	s := d.OpenSmall(t, 4)
	names := []string{"shipping.é", ""}
	boxes := []*outbox.Outbox{Open(t, s.Pool, outbox.WithOwner(names[0])), Open(t, s.Pool, outbox.WithOwner(names[1]))}
	brokers := []*Broker{NewBroker(), NewBroker()}
	Publish(t, s.Pool, boxes[0], "1")

	// The services start at the same time. Forward returns only for the one that's refused.
	stopped := make(chan int, len(boxes))
	errs := make([]error, len(boxes))
	for i, box := range boxes {
		go func() {
			errs[i] = forwardtest.Run(t.Context(), box, brokers[i], nil)
			stopped <- i
		}()
	}
	refused := await.Receive(t, stopped)
	t.Cleanup(func() { <-stopped })
	owner := 1 - refused

	require.ErrorIs(t, errs[refused], idempotency.ErrSetup)
	require.Equal(t, "1", brokers[owner].Next(t).UUID)
	require.Empty(t, brokers[refused].Messages)

	_, err := outbox.New(t.Context(), s.Pool, outbox.WithOwner(names[refused]))
	require.ErrorContains(t, err, `outbox.WithOwner("`+names[owner]+`")`)

	// Both lines that the error suggests work.
	Publish(t, s.Pool, Open(t, s.Pool, outbox.WithOwner(names[owner])), "2")
	require.Equal(t, "2", brokers[owner].Next(t).UUID)

	named := Open(t, s.Pool, outbox.WithOwner(names[refused]), outbox.WithName("billing"))
	Publish(t, s.Pool, named, "3")
	RequireForwarded(t, named, "3")
}
