package scratch

import (
	"context"
	"errors"
	"net/url"
	"slices"
	"strings"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/watermill-idempotency/idempotency/idempotencytest/internal/proxy"
)

var errInUse = errors.New("the database is in use by another test")

// postgresql is a [Database] on the user's PostgreSQL server. DROP DATABASE takes seconds on a busy
// server, so the database stays there for later tests to empty and reuse.
type postgresql struct {
	ctx context.Context //nolint:containedctx // The value lives for one test.

	// conn is the test's own connection. It holds the advisory lock that reserves the database.
	conn *pgx.Conn

	// proxyConfig is what the proxy connects with on the service's behalf.
	proxyConfig *pgconn.Config

	// serviceParams holds the parameters from the user's connection string.
	serviceParams map[string]string

	// The remaining fields are set by Save. savedChecksums has the same order as tables.
	tables         []pgTable
	saved          Snapshot
	savedChecksums []string

	// resetSequencesSQL sets each sequence to its saved value plus the placeholder {step}.
	resetSequencesSQL string

	// disableTriggersSQL and enableTriggersSQL turn triggers and foreign keys off and on again
	// within a transaction.
	disableTriggersSQL string
	enableTriggersSQL  string
}

func openPostgreSQL(ctx context.Context, connString string) (*postgresql, error) {
	proxyConfig, err := pgconn.ParseConfig(connString)
	if err != nil {
		return nil, err
	}

	// The parameters go to the service rather than straight to the server, because some of them,
	// such as pool_max_conns, are meant for pgx.
	p := &postgresql{ctx: ctx, proxyConfig: proxyConfig, serviceParams: proxyConfig.RuntimeParams}
	proxyConfig.RuntimeParams = make(map[string]string)

	// pgx only accepts a config that its own ParseConfig has created.
	config, err := pgx.ParseConfig("")
	if err != nil {
		return nil, err
	}
	config.Config = *proxyConfig.Copy()

	// Test data doesn't need to survive a server crash.
	config.RuntimeParams["synchronous_commit"] = "off"

	if err := p.reuseOrCreateDatabase(config); err != nil {
		return nil, err
	}
	return p, nil
}

// reuseOrCreateDatabase reserves a database left by an earlier test, or a new one if none is
// available.
func (p *postgresql) reuseOrCreateDatabase(config *pgx.ConnConfig) error {
	server, err := pgx.ConnectConfig(p.ctx, config)
	if err != nil {
		return err
	}
	defer func() { _ = server.Close(p.ctx) }()

	rows, _ := server.Query(p.ctx, pgListDatabasesSQL) // CollectRows returns the error.
	existing, err := pgx.CollectRows(rows, pgx.RowTo[string])
	if err != nil {
		return err
	}

	// Any database will do, so an error just means trying the next one.
	for _, name := range existing {
		config.Database = name
		if err := p.reserve(config); err == nil {
			return nil
		}
	}

	// This is a loop because a parallel test may find the new database and reserve it first.
	for {
		config.Database = newDatabaseName()
		if _, err := server.Exec(p.ctx, "create database "+config.Database); err != nil {
			return err
		}
		if err := p.reserve(config); !errors.Is(err, errInUse) {
			return err
		}
	}
}

// reserve takes over the database that config names, or fails with errInUse if another test has it.
func (p *postgresql) reserve(config *pgx.ConnConfig) error {
	conn, err := pgx.ConnectConfig(p.ctx, config)
	if err != nil {
		return err
	}

	if err := p.lockAndEmpty(conn); err != nil {
		_ = conn.Close(p.ctx)
		return err
	}

	p.conn = conn
	p.proxyConfig.Database = config.Database
	return nil
}

func (p *postgresql) lockAndEmpty(conn *pgx.Conn) error {
	// Advisory locks are local to a database, so all tests can use the same key. The lock lasts
	// until the connection closes.
	var gotLock bool
	if err := conn.QueryRow(p.ctx, "select pg_try_advisory_lock(0)").Scan(&gotLock); err != nil {
		return err
	}
	if !gotLock {
		return errInUse
	}

	_, err := conn.Exec(p.ctx, pgEmptyDatabaseSQL)
	return err
}

func (p *postgresql) StartProxy(rec *proxy.Recorder) (Endpoint, error) {
	server, err := proxy.StartPostgreSQL(p.proxyConfig, rec)
	if err != nil {
		return Endpoint{}, err
	}

	query := url.Values{"sslmode": {"disable"}}
	for name, value := range p.serviceParams {
		query.Set(name, value)
	}

	// Encode writes a space as "+", but PostgreSQL's connection URIs only use percent-encoding.
	rawQuery := strings.ReplaceAll(query.Encode(), "+", "%20")

	dsn := url.URL{
		Scheme:   "postgres",
		User:     url.User(p.proxyConfig.User),
		Host:     server.Addr(),
		Path:     "/" + p.proxyConfig.Database,
		RawQuery: rawQuery,
	}
	return Endpoint{DSN: dsn.String(), Close: server.Close}, nil
}

func (p *postgresql) SessionLeaks() ([]string, error) {
	rows, _ := p.conn.Query(p.ctx, pgSessionLeaksSQL) // CollectRows returns the error.
	leaks, err := pgx.CollectRows(rows, pgx.RowTo[string])
	if err != nil {
		return nil, err
	}

	slices.Sort(leaks)
	return leaks, nil
}

// IsWaitingForLock asks the server, so it doesn't need the caller's hint about slow statements.
func (p *postgresql) IsWaitingForLock(bool) bool {
	// The caller polls, so an error just counts as "not yet".
	var isWaiting bool
	_ = p.conn.QueryRow(p.ctx, pgIsWaitingForLockSQL).Scan(&isWaiting)
	return isWaiting
}

func (p *postgresql) HasSingleWriter() bool {
	return false
}

func (p *postgresql) Close() error {
	return p.conn.Close(p.ctx)
}
