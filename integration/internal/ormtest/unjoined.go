package ormtest

import (
	"context"
	"errors"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"
	"gorm.io/gorm"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
)

func (e Engine) testStatementWithoutContext(t *testing.T, d dbtest.Driver) {
	s := d.Open(t)
	orm, err := gorm.Open(e.GORM(s.DB()))
	require.NoError(t, err)
	caching, err := gorm.Open(e.GORM(s.DB()), &gorm.Config{PrepareStmt: true, SkipDefaultTransaction: true})
	require.NoError(t, err)
	unrelated := t.Context()
	warnings := func(handler func(ctx context.Context) error) []string {
		log := &logtest.Log{}
		idem, err := idempotency.New(s.Store, idempotency.WithSubscriberID(watermill.NewUUID()),
			idempotency.WithLogger(log.Logger()))
		require.NoError(t, err)
		handle := idem.Middleware(func(msg *message.Message) ([]*message.Message, error) { return nil, handler(msg.Context()) })
		for _, id := range []string{"1", "2"} {
			_, err := handle(message.NewMessage(id, nil))
			require.NoError(t, err)
		}
		return log.With("without the message's context")
	}

	for name, write := range map[string]func(ctx context.Context) error{
		"GORM":               func(ctx context.Context) error { return orm.WithContext(ctx).Create(&label{}).Error },
		"GORM's PrepareStmt": func(ctx context.Context) error { return caching.WithContext(ctx).Create(&label{}).Error },
		"GORM's Begin": func(ctx context.Context) error {
			tx := orm.WithContext(ctx).Begin()
			return errors.Join(tx.WithContext(unrelated).Create(&label{}).Error, tx.Commit().Error)
		},
		"prepared": func(ctx context.Context) error {
			insert, err := s.DB().PrepareContext(unrelated, e.Insert)
			require.NoError(t, err)
			defer func() { _ = insert.Close() }()
			_, err = insert.ExecContext(ctx, "label")
			return err
		},
	} {
		require.Empty(t, warnings(write), name)
		lines := warnings(func(ctx context.Context) error { return errors.Join(write(ctx), write(unrelated)) })
		require.Len(t, lines, 1, name)
		require.Contains(t, lines[0], "unjoined.go:", name)
	}

	other := d.Open(t).DB()
	require.Empty(t, warnings(func(context.Context) error { _, err := other.ExecContext(unrelated, "delete from effect"); return err }))
}
