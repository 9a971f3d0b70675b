package drivertest

import (
	"context"
	"database/sql"
	"errors"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"
)

func TestOutboxGoesOnBesideAFailingInstance(t *testing.T) {
	t.Parallel()
	onOutboxServers(t, func(t *testing.T, db *sql.DB) {
		box, sick, logger := openOutbox(t, db), newBroker(), newTextLogger()
		publish(t, db, box, "1", "2")
		sick.refuse = func(msg *message.Message) error {
			sick.messages <- msg
			return errors.New("not connected")
		}
		forwardWith(t, box, sick, logger)
		sick.next(t)

		t.Run("Healthy", func(t *testing.T) { requireForwarded(t, box, "1", "2") })
		awaitOutboxLog(t, logger, "stands by")

		// The healthy instance has stopped, so the other one tries again.
		publish(t, db, box, "3")
		for sick.next(t).UUID != "3" {
			continue
		}
	})
}

// An instance that kept its lease while it pauses would be the first to find it ended.
func TestOutboxEndsAFailedTurn(t *testing.T) {
	t.Parallel()
	db := openDB(t, "mysql", mySQL(t, "").FormatDSN(), 4)
	box, sick := openOutbox(t, db), newBroker()
	publish(t, db, box, "1")
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	sick.refuse = func(*message.Message) error {
		stop()
		return errors.New("not connected")
	}

	require.NoError(t, box.Forward(ctx, sick, nil))

	require.Zero(t, selectInt(t, db, "select held_until > utc_timestamp(6) from idempotency_outbox_lease"))
}

func TestOutboxGoesOnBesideAHangingInstance(t *testing.T) {
	t.Parallel()
	onOutboxServers(t, func(t *testing.T, db *sql.DB) {
		box, sick, logger := openOutbox(t, db), newBroker(), newTextLogger()
		publish(t, db, box, "1", "2", "3")
		sick.refuse = func(msg *message.Message) error {
			if msg.UUID == "1" {
				return nil
			}
			sick.messages <- msg
			<-msg.Context().Done()
			return msg.Context().Err()
		}
		forwardWith(t, box, sick, logger)
		require.Equal(t, []string{"1", "2"}, sick.uuids(t, 2))

		requireForwarded(t, box, "2", "3")

		awaitOutboxLog(t, logger, "stands by")
	})
}

// The slow instance would take the lease again in the moment in which it releases it.
func TestOutboxGoesOnBesideASlowInstance(t *testing.T) {
	t.Parallel()
	onOutboxServers(t, func(t *testing.T, db *sql.DB) {
		box, slow, healthy := openOutbox(t, db), newBroker(), newBroker()
		publish(t, db, box, "1", "2", "3", "4", "5")
		entered := make(chan *message.Message, 5)
		slow.refuse = func(msg *message.Message) error {
			entered <- msg
			<-time.After(4 * time.Second)
			return nil
		}
		forwardWith(t, box, slow, nil)
		<-entered

		forwardWith(t, box, healthy, nil)

		for healthy.next(t).UUID != "5" {
			continue
		}
	})
}

// The publisher succeeds after the instance has given up its turn.
func TestOutboxWaitsForASlowPublisher(t *testing.T) {
	t.Parallel()
	db := openDB(t, "mysql", mySQL(t, "").FormatDSN(), 4)
	box, slow, logger := openOutbox(t, db), newBroker(), newTextLogger()
	publish(t, db, box, "1", "2")
	confirmed := make(chan struct{})
	confirm := sync.OnceFunc(func() { close(confirmed) })
	defer confirm()
	slow.refuse = func(msg *message.Message) error {
		<-confirmed
		if msg.Context().Err() != nil {
			msg.UUID = "cancelled"
		}
		return nil
	}

	forwardWith(t, box, slow, logger)
	awaitOutboxLog(t, logger, "all its topics wait")
	confirm()

	require.Equal(t, []string{"1", "2"}, slow.uuids(t, 2))
}

func awaitOutboxLog(t *testing.T, logger textLogger, text string) {
	t.Helper()
	require.Eventually(t, func() bool { return len(logger.texts) > 0 && strings.Contains(<-logger.texts, text) }, patience, 10*time.Millisecond)
}

type textLogger struct {
	watermill.NopLogger
	texts chan string
}

func newTextLogger() textLogger { return textLogger{texts: make(chan string, 100)} }

// Error implements [watermill.LoggerAdapter].
func (l textLogger) Error(text string, _ error, _ watermill.LogFields) { l.texts <- text }

// Info implements [watermill.LoggerAdapter].
func (l textLogger) Info(text string, _ watermill.LogFields) { l.texts <- text }
