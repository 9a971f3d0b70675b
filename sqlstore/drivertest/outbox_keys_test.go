package drivertest

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/outbox"
)

// byLetter takes the key from UUIDs such as "a1".
var byLetter = outbox.WithKey(func(_ string, msg *message.Message) string { return msg.UUID[:1] })

func TestOutboxKeyHoldsUpNoOther(t *testing.T) {
	t.Parallel()
	onOutboxServers(t, func(t *testing.T, db *sql.DB) {
		box := openOutbox(t, db, byLetter)
		refused := numbered("r", 1001)
		publishMany(t, db, box, refused)
		publish(t, db, box, "h1", "h2", "a1", "a2")
		broken, repair := context.WithCancel(t.Context())
		defer repair()
		to, logger := newBroker(), newTextLogger()
		to.refuse = func(msg *message.Message) error {
			if msg.UUID == "h1" {
				<-broken.Done()
			}
			if msg.UUID == "r0" && broken.Err() == nil {
				return errors.New("too large")
			}
			return nil
		}

		forwardWith(t, box, to, logger)

		require.Equal(t, []string{"a1", "a2"}, to.uuids(t, 2))
		awaitOutboxLog(t, logger, "its key waits")
		publish(t, db, box, "a3")
		require.Equal(t, "a3", to.next(t).UUID)
		repair()
		require.Equal(t, map[string][]string{"r": refused, "h": {"h1", "h2"}}, to.byLetter(t, len(refused)+2))
		awaitOutboxLog(t, logger, "goes on")
	})
}

// The first message of a key commits after Forward has passed its offset, and the second follows at once.
func TestOutboxKeyKeepsItsOrderAfterALateCommit(t *testing.T) {
	t.Parallel()
	onOutboxServers(t, func(t *testing.T, db *sql.DB) {
		passed, pass := context.WithTimeout(t.Context(), 2*patience)
		defer pass()
		resumed, resume := context.WithCancel(t.Context())
		defer resume()
		box := openOutbox(t, db, outbox.WithKey(func(_ string, msg *message.Message) string {
			pass()
			<-resumed.Done()
			return msg.UUID[:1]
		}))
		late, err := db.BeginTx(t.Context(), nil)
		require.NoError(t, err)
		require.NoError(t, box.Publish("labels", message.NewMessageWithContext(outbox.InTx(t.Context(), late), "a1", nil)))
		publishMany(t, db, box, numbered("bcdefgh", 150))
		to := newBroker()

		forward(t, box, to)
		<-passed.Done()
		require.NoError(t, late.Commit())
		publish(t, db, box, "a2")
		resume()

		require.Equal(t, []string{"a1", "a2"}, to.byLetter(t, 7*150+2)["a"])
	})
}

func TestOutboxKeysShareTheLease(t *testing.T) {
	t.Parallel()
	onOutboxServers(t, func(t *testing.T, db *sql.DB) {
		box := openOutbox(t, db, byLetter)
		publishMany(t, db, box, numbered("abc", 100))
		to := newBroker()
		to.refuse = func(*message.Message) error {
			<-time.After(10 * time.Millisecond)
			return nil
		}

		forward(t, box, to)
		require.Eventually(t, func() bool { return len(to.messages) > 0 }, patience, time.Millisecond)
		forward(t, box, to)
		forward(t, openOutbox(t, db), to)

		require.Equal(t, map[string][]string{"a": numbered("a", 100), "b": numbered("b", 100), "c": numbered("c", 100)}, to.byLetter(t, 300))
	})
}

func TestOutboxKeyGoesToAHealthyInstance(t *testing.T) {
	t.Parallel()
	for _, fault := range []string{"fails", "hangs"} {
		t.Run(fault, func(t *testing.T) {
			t.Parallel()
			onOutboxServers(t, func(t *testing.T, db *sql.DB) {
				box := openOutbox(t, db, byLetter)
				publish(t, db, box, "a1", "a2", "a3")
				sick, healthy := newBroker(), newBroker()
				sick.refuse = func(msg *message.Message) error {
					if msg.UUID == "a1" {
						return nil
					}
					if fault == "hangs" {
						<-msg.Context().Done()
					}
					return errors.New("no route")
				}
				forward(t, box, sick)
				sick.next(t)

				forwardWith(t, box, healthy, newTextLogger())

				require.Equal(t, []string{"a2", "a3"}, healthy.uuids(t, 2))
			})
		})
	}
}

func TestOutboxKeyGoesOnAfterItsHangingMessageIsDeleted(t *testing.T) {
	t.Parallel()
	onOutboxServers(t, func(t *testing.T, db *sql.DB) {
		box := openOutbox(t, db, byLetter)
		publish(t, db, box, "a1")
		to := newBroker()
		to.refuse = func(msg *message.Message) error {
			if msg.UUID == "a1" {
				to.messages <- msg
				<-t.Context().Done()
			}
			return nil
		}
		forward(t, box, to)
		to.next(t)
		publish(t, db, box, "a2")

		executeAll(t, db, "delete from idempotency_outbox where created_at = (select t from (select min(created_at) t from idempotency_outbox) m)")

		require.Equal(t, "a2", to.next(t).UUID)
	})
}

func TestOutboxKeyMayPanic(t *testing.T) {
	t.Parallel()
	onOutboxServers(t, func(t *testing.T, db *sql.DB) {
		box := openOutbox(t, db, outbox.WithKey(func(string, *message.Message) string { panic("no order ID") }))
		publish(t, db, box, "1", "2")
		to, logger := newBroker(), newTextLogger()

		forwardWith(t, box, to, logger)

		require.Equal(t, []string{"1", "2"}, to.uuids(t, 2))
		awaitOutboxLog(t, logger, "panicked")
	})
}

func TestOutboxKeysFinishTheirMessagesAtShutdown(t *testing.T) {
	t.Parallel()
	onOutboxServers(t, func(t *testing.T, db *sql.DB) {
		box := openOutbox(t, db, byLetter)
		publish(t, db, box, numbered("abc", 2)...)
		ctx, stop := context.WithTimeout(t.Context(), patience)
		defer stop()
		var calls atomic.Int32
		to := newBroker()
		to.refuse = func(msg *message.Message) error {
			if calls.Add(1) == 3 {
				stop()
			}
			<-ctx.Done()
			return msg.Context().Err()
		}

		require.NoError(t, box.Forward(ctx, to, nil))

		require.ElementsMatch(t, numbered("abc", 1), to.uuids(t, 3))
		require.Equal(t, 3, backlog(t, box))
	})
}

// publishMany takes a tenth of the statements of publish.
func publishMany(t *testing.T, db *sql.DB, box *outbox.Outbox, uuids []string) {
	t.Helper()
	tx, err := db.BeginTx(t.Context(), nil)
	require.NoError(t, err)
	messages := make([]*message.Message, len(uuids))
	for i, uuid := range uuids {
		messages[i] = message.NewMessageWithContext(outbox.InTx(t.Context(), tx), uuid, nil)
	}
	require.NoError(t, box.Publish("labels", messages...))
	require.NoError(t, tx.Commit())
}

// numbered returns n UUIDs for each letter.
func numbered(letters string, n int) (uuids []string) {
	for i := range n {
		for letter := range strings.SplitSeq(letters, "") {
			uuids = append(uuids, fmt.Sprint(letter, i))
		}
	}
	return uuids
}

// byLetter returns the next n UUIDs by their keys.
func (b *broker) byLetter(t *testing.T, n int) map[string][]string {
	t.Helper()
	keys := map[string][]string{}
	for _, uuid := range b.uuids(t, n) {
		keys[uuid[:1]] = append(keys[uuid[:1]], uuid)
	}
	return keys
}
