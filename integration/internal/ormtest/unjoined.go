package ormtest

import (
	"context"
	"database/sql"
	"errors"
	"testing"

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
	log := &logtest.Log{}
	deliver := func(handler func(ctx context.Context) error) error {
		return s.Subscribe(t, func(ctx context.Context, _ *sql.DB) error { return handler(ctx) }, idempotency.WithLogger(log.Logger()))("1")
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
		s.Exec(t, "delete from effect")
		require.NoError(t, deliver(write), name)

		err := deliver(func(ctx context.Context) error {
			_, _ = write(ctx), write(unrelated)
			return nil
		})

		require.Regexp(t, `ormtest/unjoined.go:\d+: a handler's write needs the message's context`, err, name)
		require.Equal(t, 1, dbtest.SelectInt(t, s.Pool, "select count(*) from effect"), name)
	}

	other := d.Open(t).DB()
	err = deliver(func(context.Context) error { return dbtest.ErrorOf(other.ExecContext(unrelated, "delete from effect")) })
	require.ErrorContains(t, err, "needs the message's context")

	require.NoError(t, deliver(func(context.Context) error { return orm.Find(&[]label{}).Error }))
	require.Len(t, log.With("without the message's context", "ormtest/unjoined.go:"), 1)
}
