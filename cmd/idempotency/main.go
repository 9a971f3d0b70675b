package main

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"os/signal"
	"regexp"
	"strings"
	"time"

	"github.com/go-sql-driver/mysql"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	_ "modernc.org/sqlite"

	"github.com/watermill-idempotency/idempotency/operator"
	"github.com/watermill-idempotency/idempotency/postgres"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

//nolint:gosec // The passwords are examples.
const usage = `
  Set up the database:
  migrate                         create or upgrade the library's tables
  write-migrations DIALECT DIR    write migration files for golang-migrate or goose (no database needed);
                                  DIALECT is postgres, mysql or sqlite; add --outbox[=NAME] to include an outbox

Set DATABASE_URL to your database's connection string:

  postgres://user:password@localhost/shop   PostgreSQL
  mysql://user:password@localhost/shop      MySQL or MariaDB
  user:password@tcp(localhost:3306)/shop    MySQL or MariaDB, as a Go driver DSN
  sqlite:orders.db                          SQLite

golang-migrate URLs also work, such as pgx5://localhost/shop and mysql://user:password@tcp(localhost:3306)/shop.

Set IDEMPOTENCY_SCHEMA to the PostgreSQL schema or MySQL database that holds the tables. It defaults to the first
schema in the search path, or the database in DATABASE_URL.`

const openTimeout = 10 * time.Second

var (
	errAddress = errors.New("DATABASE_URL is not valid; run idempotency help for examples, and write special characters in URLs as %XX")

	isPostgreSQL = regexp.MustCompile(`^(postgres(ql)?://|\s*\w+\s*=)`)
	isMySQL      = regexp.MustCompile(`^mysql://|@(tcp|unix)\(`)

	// These schemes are golang-migrate's names for its drivers.
	pgxScheme    = regexp.MustCompile(`^pgx[45]?://`)
	sqliteScheme = regexp.MustCompile(`^sqlite3?:(//)?`)
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt)
	err := run(ctx, os.Args[1:], os.Stdin, os.Stdout)
	isInterrupted := ctx.Err() != nil
	stop()
	if err == nil {
		return
	}
	fmt.Fprintln(os.Stderr, "idempotency:", strings.Replace(err.Error(), "run Migrate", "run idempotency migrate", 1))
	// A shell ends its loop only if the signal has ended the command.
	if isInterrupted {
		if self, err := os.FindProcess(os.Getpid()); err == nil && self.Signal(os.Interrupt) == nil {
			select {}
		}
	}
	os.Exit(1)
}

func run(ctx context.Context, args []string, in io.Reader, out io.Writer) error {
	if len(args) == 0 || args[0] == "help" || wantsHelp(args) {
		fmt.Fprintln(out, "Usage: idempotency COMMAND")
		fmt.Fprintln(out)
		err := operator.Run(ctx, nil, []string{"--help"}, in, out)
		fmt.Fprintln(out, usage)
		return err
	}
	// The version needs no database.
	if strings.TrimLeft(args[0], "-") == "version" {
		return operator.Run(ctx, nil, append([]string{"version"}, args[1:]...), in, out)
	}
	if args[0] == "write-migrations" {
		return writeMigrations(args[1:], os.Getenv("IDEMPOTENCY_SCHEMA"), out)
	}
	isMigration := len(args) == 1 && args[0] == "migrate"
	opening, cancel := ctx, func() {}
	// A migration may take long, so it has no timeout.
	if !isMigration {
		opening, cancel = context.WithTimeout(ctx, openTimeout)
	}
	defer cancel()
	store, closeStore, err := open(opening, os.Getenv("DATABASE_URL"), os.Getenv("IDEMPOTENCY_SCHEMA"), isMigration)
	if errors.Is(opening.Err(), context.DeadlineExceeded) {
		return fmt.Errorf("no answer from the database within %v; it may be unreachable, or the tables may be locked", openTimeout)
	}
	if err != nil {
		return err
	}
	defer closeStore()
	if isMigration {
		fmt.Fprintln(out, "The tables are up to date.")
		return nil
	}
	return operator.Run(ctx, store, args, in, out)
}

// wantsHelp reports whether there is a flag for help. Behind "--", it would be an ID.
func wantsHelp(args []string) bool {
	for _, arg := range args {
		switch arg {
		case "-h", "-help", "--help":
			return true
		case "--":
			return false
		}
	}
	return false
}

func open(ctx context.Context, address, schema string, migrate bool) (operator.Store, func(), error) {
	address = pgxScheme.ReplaceAllString(address, "postgres://")
	switch {
	case address == "":
		return nil, nil, errors.New("DATABASE_URL is not set; run idempotency help")
	case sqliteScheme.MatchString(address):
		return openSQLite(ctx, address, migrate)
	case isPostgreSQL.MatchString(address):
		return openPostgreSQL(ctx, address, schema, migrate)
	case isMySQL.MatchString(address):
		return openMySQL(ctx, address, schema, migrate)
	}
	return nil, nil, errAddress
}

func openPostgreSQL(ctx context.Context, address, schema string, migrate bool) (operator.Store, func(), error) {
	config, err := parsePostgreSQL(address)
	if err != nil {
		return nil, nil, err
	}
	pool, err := pgxpool.NewWithConfig(ctx, config)
	if err != nil {
		return nil, nil, err
	}
	open := postgres.New
	if migrate {
		// Open adds the tables of parking if the role may create them.
		open, err = postgres.Open, postgres.Migrate(ctx, pool, postgres.WithSchema(schema), postgres.RequireLatest())
	}
	var store *postgres.Store
	if err == nil {
		store, err = open(ctx, pool, postgres.WithSchema(schema), postgres.ForOperators())
	}
	if err != nil {
		pool.Close()
		return nil, nil, err
	}
	return store, pool.Close, nil
}

func parsePostgreSQL(address string) (*pgxpool.Config, error) {
	config, err := pgxpool.ParseConfig(address)
	if err != nil {
		// The outer error may contain the password.
		return nil, errors.Join(errAddress, errors.Unwrap(err))
	}
	conn := config.ConnConfig
	maps.DeleteFunc(conn.RuntimeParams, isForGolangMigrate)
	// PgBouncer would hand named statements to the next client. Unlike the mode exec, this one encodes parameters as the default does.
	if !strings.Contains(address, "default_query_exec_mode") && conn.DescriptionCacheCapacity > 0 {
		conn.DefaultQueryExecMode = pgx.QueryExecModeCacheDescribe
	}
	return config, nil
}

// isForGolangMigrate reports whether only that tool or its driver lib/pq knows an option. The server would refuse it as a setting.
func isForGolangMigrate(option, _ string) bool {
	return strings.HasPrefix(option, "x-") || option == "binary_parameters" || option == "disable_prepared_binary_result"
}

func openMySQL(ctx context.Context, address, schema string, migrate bool) (operator.Store, func(), error) {
	config, err := parseMySQL(address)
	if err != nil {
		return nil, nil, err
	}
	maps.DeleteFunc(config.Params, isForGolangMigrate)
	connector, err := mysql.NewConnector(config)
	if err != nil {
		return nil, nil, err
	}
	return openSQL(ctx, sql.OpenDB(connector), sqlstore.MySQL(), schema, migrate)
}

func openSQLite(ctx context.Context, address string, migrate bool) (operator.Store, func(), error) {
	file, options, _ := strings.Cut(sqliteScheme.ReplaceAllString(address, ""), "?")
	if _, err := os.Stat(file); err != nil && !migrate { //nolint:gosec // users may open any file; the driver would create it
		return nil, nil, err
	}
	db, err := sql.Open("sqlite", "file:"+file+"?_pragma=busy_timeout(5000)&"+options)
	if err != nil {
		return nil, nil, err
	}
	return openSQL(ctx, db, sqlstore.SQLite(), "", migrate)
}

func openSQL(ctx context.Context, db *sql.DB, d sqlstore.Dialect, schema string, migrate bool) (_ operator.Store, closeStore func(), err error) {
	open := sqlstore.New
	if migrate {
		open, err = sqlstore.Open, sqlstore.Migrate(ctx, db, d, sqlstore.WithSchema(schema), sqlstore.RequireLatest())
	}
	var store *sqlstore.Store
	if err == nil {
		store, err = open(ctx, db, d, sqlstore.WithSchema(schema), sqlstore.ForOperators())
	}
	if err != nil {
		return nil, nil, errors.Join(err, db.Close())
	}
	return store, func() { _ = db.Close() }, nil
}
