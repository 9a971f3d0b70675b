package outboxtest

import (
	"slices"
	"sync"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/outbox"
)

func testBelongsToOneService(t *testing.T, d dbtest.Driver) {
	s := d.OpenSmall(t, 4)
	names := []string{"shipping.é", ""}
	boxes := []*Outbox{Open(t, s.Pool, outbox.WithOwner(names[0])), Open(t, s.Pool, outbox.WithOwner(names[1]))}
	brokers := []*Broker{NewBroker(), NewBroker()}
	Publish(t, s.Pool, boxes[0], "1")
	publishers := []*outbox.Publisher{boxes[0].NewPublisher(t, brokers[0]), boxes[1].NewPublisher(t, brokers[1])}

	// The services start at the same time, and Start returns once the owner is settled.
	var starting sync.WaitGroup
	for _, publisher := range publishers {
		starting.Go(func() { Start(t, publisher) })
	}
	starting.Wait()

	tx, err := s.Pool.BeginTx(t.Context(), nil)
	require.NoError(t, err)
	errs := make([]error, len(publishers))
	for i, publisher := range publishers {
		errs[i] = publisher.Publish("labels", message.NewMessageWithContext(outbox.InTx(t.Context(), tx), "", nil))
	}
	require.NoError(t, tx.Rollback())
	owner := slices.Index(errs, nil)
	require.NotEqual(t, -1, owner, "both are refused: %v", errs)
	refused := 1 - owner

	require.ErrorIs(t, errs[refused], idempotency.ErrSetup)
	require.Equal(t, "1", brokers[owner].Next(t).UUID)
	require.Empty(t, brokers[refused].Messages)

	_, err = outbox.New(t.Context(), s.Pool, outbox.WithOwner(names[refused]))
	require.ErrorContains(t, err, `outbox.WithOwner("`+names[owner]+`")`)

	// Both lines that the error suggests work.
	Publish(t, s.Pool, Open(t, s.Pool, outbox.WithOwner(names[owner])), "2")
	require.Equal(t, "2", brokers[owner].Next(t).UUID)

	named := Open(t, s.Pool, outbox.WithOwner(names[refused]), outbox.WithName("billing"))
	Publish(t, s.Pool, named, "3")
	RequireForwarded(t, named, "3")
}
