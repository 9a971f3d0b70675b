package bench

import (
	"context"
	"database/sql"
	"encoding/json"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"
)

const (
	byHandPollInterval = 100 * time.Millisecond
	byHandBatchSize    = 100
)

// startByHand runs the inbox and outbox that you would write without the library. They don't
// compare a duplicate's content, park events or collect metrics, and the forwarder holds row locks
// while it publishes.
func startByHand(b *testing.B, db *backend) *labelService {
	b.Helper()
	s := newLabelService(db, "outbox")
	route(b, nil, "orders", s.events, s.handleByHand)

	stopped := make(chan error, 1)
	go func() { stopped <- s.forwardByHand(b.Context()) }()
	b.Cleanup(func() { require.NoError(b, <-stopped) })
	return s
}

func (s *labelService) handleByHand(msg *message.Message) error {
	return s.db.transact(msg.Context(), func(exec execFunc) error {
		claimed, err := exec(s.db.sql.insertProcessed, msg.UUID)
		if err != nil || claimed == 0 {
			return err
		}

		if _, err := exec(s.db.sql.insertLabel, msg.UUID); err != nil {
			return err
		}

		created := labelCreated(msg, msg.UUID+"/label-created")
		metadata, err := json.Marshal(created.Metadata)
		if err != nil {
			return err
		}

		_, err = exec(s.db.sql.insertMessage, "labels", created.UUID, string(metadata), []byte(created.Payload))
		return err
	})
}

// forwardByHand pauses after every batch that isn't full, until ctx is canceled.
func (s *labelService) forwardByHand(ctx context.Context) error {
	for ctx.Err() == nil {
		forwarded, err := s.forwardBatch(context.WithoutCancel(ctx))
		if err != nil {
			return err
		}
		if forwarded < byHandBatchSize {
			<-time.After(byHandPollInterval)
		}
	}
	return nil
}

func (s *labelService) forwardBatch(ctx context.Context) (int, error) {
	// At MariaDB's default level, gap locks would block the handlers' inserts.
	tx, err := s.db.pool.BeginTx(ctx, &sql.TxOptions{Isolation: sql.LevelReadCommitted})
	if err != nil {
		return 0, err
	}
	defer func() { _ = tx.Rollback() }()

	ids, err := s.publishOldest(ctx, tx)
	if err != nil || len(ids) == 0 {
		return 0, err
	}

	if _, err := tx.ExecContext(ctx, fmt.Sprintf(s.db.sql.deleteMessages, strings.Join(ids, ","))); err != nil {
		return 0, err
	}
	return len(ids), tx.Commit()
}

// publishOldest locks and publishes a batch of messages, and returns their row IDs.
func (s *labelService) publishOldest(ctx context.Context, tx *sql.Tx) ([]string, error) {
	const query = "select id, topic, uuid, metadata, payload from outbox order by id limit %d for update"
	rows, err := tx.QueryContext(ctx, fmt.Sprintf(query, byHandBatchSize))
	if err != nil {
		return nil, err
	}
	defer func() { _ = rows.Close() }()

	var ids []string
	for rows.Next() {
		var id, topic, uuid string
		var metadata, body []byte
		if err := rows.Scan(&id, &topic, &uuid, &metadata, &body); err != nil {
			return nil, err
		}

		msg := message.NewMessage(uuid, body)
		if err := json.Unmarshal(metadata, &msg.Metadata); err != nil {
			return nil, err
		}
		if err := s.arrive(topic, msg); err != nil {
			return nil, err
		}
		ids = append(ids, id)
	}
	return ids, rows.Err()
}
