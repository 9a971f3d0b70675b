// Package handlertest has what the tests of package idempotencytest share between databases.
package handlertest

import (
	"context"
	"database/sql"
	"encoding/json"
	"fmt"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/leaktest"
)

// TakeStock works on all databases.
const TakeStock = `update stock set n = n - 1 where sku = 'A'`

// These are parts of findings.
const (
	Outside          = "ran outside the event's transaction; run it on the transaction passed to the handler"
	Ignored          = "and the handler ignored the error"
	IgnoredSimulated = "the handler ignored a simulated error"
	NotProcessed     = "the event wasn't processed, even with no simulated failures"
	TablesDiffer     = "the tables don't match a run with no failures"
)

// Start starts a service.
type Start = func(s *idempotencytest.Service) *message.Router

// SQLHandler is a handler on database/sql.
type SQLHandler = func(ctx context.Context, tx *sql.Tx, msg *message.Message) error

// Main runs the tests of a package, and fails if they leave goroutines behind.
func Main(m *testing.M) {
	leaktest.Main(m, goleak.IgnoreAnyFunction("database/sql.(*DB).connectionOpener"))
}

// Order is the payload of the events.
type Order struct {
	OrderID string `json:"order_id"`
}

// OrderPlaced returns the event of an order.
func OrderPlaced(id string) *message.Message {
	payload, _ := json.Marshal(Order{id})
	msg := message.NewMessage("uuid-of-"+id, payload)
	msg.Metadata.Set(idempotency.EventIDMetadata, id+"-placed")
	msg.Metadata.Set("name", "Order") // for CQRS
	return msg
}

// OrderID returns the order of an event.
func OrderID(msg *message.Message) string {
	var o Order
	_ = json.Unmarshal(msg.Payload, &o)
	return o.OrderID
}

// Find returns what [idempotencytest.Run] finds, or "".
func Find(t *testing.T, server string, start Start, events ...*message.Message) string {
	t.Helper()
	r := &mayFail{TB: t}
	idempotencytest.Run(r, server, start, events...)
	return r.finding
}

// Log returns what [idempotencytest.Run] logs. A finding fails the test.
func Log(t *testing.T, server string, start Start, events ...*message.Message) string {
	t.Helper()
	r := &mustPass{TB: t}
	idempotencytest.Run(r, server, start, events...)
	return r.log
}

// RequireParts checks that a finding or a log has all of the parts. Without parts, it must be empty.
func RequireParts(t *testing.T, text string, parts ...string) {
	t.Helper()
	t.Log(text)
	if len(parts) == 0 {
		require.Empty(t, text)
	}
	for _, part := range parts {
		require.Contains(t, text, part)
	}
}

type mayFail struct {
	testing.TB
	finding string
}

func (r *mayFail) Error(args ...any) { r.finding += fmt.Sprint(args...) }

type mustPass struct {
	testing.TB
	log string
}

func (r *mustPass) Logf(format string, args ...any) { r.log += fmt.Sprintf(format+"\n", args...) }
