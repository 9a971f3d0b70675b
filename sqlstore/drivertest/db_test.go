package drivertest

import (
	"context"
	"database/sql"
	"errors"
	"testing"

	"entgo.io/ent/dialect"
	entsql "entgo.io/ent/dialect/sql"
	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jmoiron/sqlx"
	"github.com/stretchr/testify/require"
	"github.com/uptrace/bun"
	"github.com/uptrace/bun/dialect/mysqldialect"
	"github.com/uptrace/bun/dialect/pgdialect"
	"github.com/uptrace/bun/dialect/sqlitedialect"
	"github.com/uptrace/bun/schema"
	"gorm.io/driver/mysql"
	"gorm.io/driver/postgres"
	"gorm.io/driver/sqlite"
	"gorm.io/gorm"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/sqltest"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

// label is a row of the table of effects.
type label struct {
	bun.BaseModel `bun:"table:effect" gorm:"-"`

	Name string `db:"name"`
}

// TableName is for GORM.
func (label) TableName() string { return "effect" }

// engine is what the libraries call a database.
type engine struct {
	name   string // of ent and sqlx
	insert string
	gorm   func(db *sql.DB) gorm.Dialector
	bun    schema.Dialect
}

var engines = map[string]engine{
	"SQLite": {
		dialect.SQLite, "insert into effect values (?)",
		func(db *sql.DB) gorm.Dialector { return sqlite.New(sqlite.Config{Conn: db}) }, sqlitedialect.New(),
	},
	"PostgreSQL": {
		dialect.Postgres, "insert into effect values ($1)",
		func(db *sql.DB) gorm.Dialector { return postgres.New(postgres.Config{Conn: db}) }, pgdialect.New(),
	},
	"MySQL": {
		dialect.MySQL, "insert into effect values (?)",
		func(db *sql.DB) gorm.Dialector { return mysql.New(mysql.Config{Conn: db}) }, mysqldialect.New(),
	},
}

// repositories are functions that take db in the way of a library. Each inserts "first" and, in a transaction in a loop over
// rows, "second".
func repositories(e engine) map[string]func(ctx context.Context, db *sql.DB) error {
	return map[string]func(ctx context.Context, db *sql.DB) error{
		"database/sql": func(ctx context.Context, db *sql.DB) error {
			insert, err := db.PrepareContext(ctx, e.insert)
			if err != nil {
				return err
			}
			defer func() { _ = insert.Close() }()
			if _, err := insert.ExecContext(ctx, "first"); err != nil {
				return err
			}
			rows, err := db.QueryContext(ctx, "select name from effect")
			if err != nil {
				return err
			}
			defer func() { _ = rows.Close() }()
			for rows.Next() {
				tx, err := db.BeginTx(ctx, nil)
				if err != nil {
					return err
				}
				if _, err := tx.ExecContext(ctx, e.insert, "second"); err != nil {
					return err
				}
				if err := tx.Commit(); err != nil {
					return err
				}
			}
			return rows.Err()
		},
		"sqlx": func(ctx context.Context, db *sql.DB) error {
			x := sqlx.NewDb(db, e.name)
			if _, err := x.NamedExecContext(ctx, "insert into effect values (:name)", label{Name: "first"}); err != nil {
				return err
			}
			rows, err := x.QueryxContext(ctx, "select * from effect")
			if err != nil {
				return err
			}
			defer func() { _ = rows.Close() }()
			for rows.Next() {
				var found label
				if err := rows.StructScan(&found); err != nil {
					return err
				}
				if _, err := x.ExecContext(ctx, "insert into effect values ('second')"); err != nil {
					return err
				}
			}
			return rows.Err()
		},
		"gorm": func(ctx context.Context, db *sql.DB) error {
			g, err := gorm.Open(e.gorm(db), &gorm.Config{})
			if err != nil {
				return err
			}
			g = g.WithContext(ctx)
			if err := g.Create(&label{Name: "first"}).Error; err != nil {
				return err
			}
			var found []label
			if err := g.Find(&found).Error; err != nil {
				return err
			}
			return g.Transaction(func(tx *gorm.DB) error { return tx.Create(&label{Name: "second"}).Error })
		},
		"bun": func(ctx context.Context, db *sql.DB) error {
			b := bun.NewDB(db, e.bun)
			if _, err := b.NewInsert().Model(&label{Name: "first"}).Exec(ctx); err != nil {
				return err
			}
			var found []label
			if err := b.NewSelect().Model(&found).Scan(ctx); err != nil {
				return err
			}
			return b.RunInTx(ctx, nil, func(ctx context.Context, tx bun.Tx) error {
				_, err := tx.NewInsert().Model(&label{Name: "second"}).Exec(ctx)
				return err
			})
		},
		"ent": func(ctx context.Context, db *sql.DB) error {
			driver := entsql.OpenDB(e.name, db)
			if err := driver.Exec(ctx, "insert into effect values ('first')", []any{}, nil); err != nil {
				return err
			}
			tx, err := driver.Tx(ctx)
			if err != nil {
				return err
			}
			if err := tx.Exec(ctx, "insert into effect values ('second')", []any{}, nil); err != nil {
				return err
			}
			return tx.Commit()
		},
	}
}

func TestDB(t *testing.T) {
	t.Parallel()
	for name, open := range map[string]func(t *testing.T) sqltest.Backend{
		"SQLite": func(t *testing.T) sqltest.Backend { return openFile(t, "sqlite") },
		"PostgreSQL": func(t *testing.T) sqltest.Backend {
			schema := pgtest.Schema(t)
			return sqltest.Open(t, openDB(t, "postgres", pgtest.URL(t)+"&search_path="+schema, 8), sqlstore.PostgreSQL(), schema)
		},
		"MySQL": func(t *testing.T) sqltest.Backend { return openMySQL(t, "") },
	} {
		for library, repository := range repositories(engines[name]) {
			t.Run(name+" "+library, func(t *testing.T) {
				t.Parallel()
				b := open(t)
				defer func() { require.NoError(t, b.DB().Close()) }()
				idem, err := idempotency.New(b.Store, idempotency.WithSubscriberID(t.Name()), idempotency.WithRetries(0), idempotency.WithLogger(watermill.NopLogger{}))
				require.NoError(t, err)
				errHandler := errors.New("out of paper")
				deliver := func(result error) error {
					_, err := idem.Middleware(func(msg *message.Message) ([]*message.Message, error) {
						require.NoError(t, repository(msg.Context(), b.DB()))
						return nil, result
					})(message.NewMessage("1", nil))
					return err
				}
				requireEffects := func(want map[string]int) {
					t.Helper()
					effects, err := b.Effects(t.Context())
					require.NoError(t, err)
					require.Equal(t, want, effects)
				}

				require.ErrorIs(t, deliver(errHandler), errHandler)
				requireEffects(map[string]int{})
				require.NoError(t, deliver(nil))
				requireEffects(map[string]int{"first": 1, "second": 1})
				require.NoError(t, deliver(nil), "a duplicate")
				requireEffects(map[string]int{"first": 1, "second": 1})
				if library != "database/sql" && library != "sqlx" || name != "SQLite" { // which locks a table that is read
					require.NoError(t, repository(t.Context(), b.DB()), "outside of a message")
				}
			})
		}
	}
}
