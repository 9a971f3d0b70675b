package idempotencytest

import (
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"net"
	"net/url"
	"slices"
	"strings"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
)

// postgresql is a database on the user's server. It stays there for the next test.
type postgresql struct {
	ctx context.Context //nolint:containedctx // The value lives for one test.
	// config is for the connections of the service.
	config *pgconn.Config
	// params come from the user's connection string.
	params map[string]string
	conn   *pgx.Conn

	saved content
	// sums has the checksums of the saved tables.
	sums   []string
	tables []pgTable
	// sequences is SQL that sets each sequence to its saved value plus {step}.
	sequences string
	// lift and reinstate are SQL that turns constraints and triggers off and on.
	lift, reinstate string
}

type pgTable struct {
	Quoted, Name string
	Columns      []string
}

func openPostgreSQL(ctx context.Context, address string) (p *postgresql, err error) {
	p = &postgresql{ctx: ctx}
	if p.config, err = pgconn.ParseConfig(address); err != nil {
		return nil, err
	}
	// Parameters of pgx, such as pool_max_conns, are for the service.
	p.params, p.config.RuntimeParams = p.config.RuntimeParams, make(map[string]string)
	config, err := pgx.ParseConfig("")
	if err != nil {
		return nil, err
	}
	config.Config = *p.config.Copy()
	// Test data need not survive a crash of the server.
	config.RuntimeParams["synchronous_commit"] = "off"
	server, err := pgx.ConnectConfig(ctx, config)
	if err != nil {
		return nil, err
	}
	defer func() { _ = server.Close(ctx) }()
	rows, _ := server.Query(ctx, `select datname from pg_database where datname like 'idempotencytest\_%' and datdba = current_user::regrole order by random()`)
	known, err := pgx.CollectRows(rows, pgx.RowTo[string])
	if err != nil {
		return nil, err
	}
	for _, config.Database = range known {
		if p.take(config) == nil {
			return p, nil
		}
	}
	// A parallel test may find the new database, and take it first.
	for {
		config.Database = "idempotencytest_" + strings.ToLower(rand.Text())
		if _, err := server.Exec(ctx, "create database "+config.Database); err != nil {
			return nil, err
		}
		if err := p.take(config); !errors.Is(err, errInUse) {
			return p, err
		}
	}
}

var errInUse = errors.New("another test uses the database")

// take empties a database, unless another test uses it. DROP DATABASE would take seconds on a busy server.
func (p *postgresql) take(config *pgx.ConnConfig) error {
	conn, err := pgx.ConnectConfig(p.ctx, config)
	if err != nil {
		return err
	}
	var isFree bool
	// The lock lasts until the connection closes.
	err = conn.QueryRow(p.ctx, "select pg_try_advisory_lock(0)").Scan(&isFree)
	if err == nil && isFree {
		_, err = conn.Exec(p.ctx, `do $$ declare name text; begin
			for name in select nspname from pg_namespace where nspname not like 'pg\_%' and nspname <> 'information_schema' loop
				execute format('drop schema %I cascade', name);
			end loop;
			create schema public;
		end $$`)
	}
	if err != nil || !isFree {
		_ = conn.Close(p.ctx)
		return cmp.Or(err, errInUse)
	}
	p.conn, p.config.Database = conn, config.Database
	return nil
}

func (p *postgresql) close() error { return p.conn.Close(p.ctx) }

func (p *postgresql) open(s *statements) (dsn, driver string, closeAll func(), err error) {
	w, err := newWire(p.config, s)
	if err != nil {
		return "", "", nil, err
	}
	port := fmt.Sprint(w.listener.Addr().(*net.TCPAddr).Port)
	query := url.Values{"sslmode": {"disable"}}
	for name, value := range p.params {
		query.Set(name, value)
	}
	address := url.URL{
		Scheme: "postgres", User: url.User(p.config.User), Host: net.JoinHostPort("127.0.0.1", port),
		Path: "/" + p.config.Database, RawQuery: strings.ReplaceAll(query.Encode(), "+", "%20"),
	}
	return address.String(), "", w.close, nil
}

func (p *postgresql) save() (err error) {
	rows, _ := p.conn.Query(p.ctx, `select c.oid::regclass::text, case n.nspname when 'public' then '' else n.nspname || '.' end || c.relname,
			array(select attname::text from pg_attribute where attrelid = c.oid and attnum > 0 and not attisdropped and attgenerated = '' order by attnum)
		from pg_class c join pg_namespace n on n.oid = c.relnamespace
		where c.relkind = 'r' and c.relpersistence <> 't' and n.nspname not in ('pg_catalog', 'information_schema')
			and not exists (select from pg_depend d where d.classid = 'pg_class'::regclass and d.objid = c.oid and d.deptype = 'e') order by 2`)
	if p.tables, err = pgx.CollectRows(rows, pgx.RowToStructByPos[pgTable]); err != nil {
		return err
	}
	err = p.conn.QueryRow(p.ctx, `select coalesce(string_agg(format('select setval(%L, least(%s, %s + {step}), %L)',
			format('%I.%I', schemaname, sequencename), max_value, coalesce(last_value, start_value), last_value is not null), '; '), '')
		from pg_sequences`).Scan(&p.sequences)
	if err != nil {
		return err
	}

	// A superuser can switch off constraints and triggers. Others drop and create them, in the same transaction.
	p.lift = "set local session_replication_role = replica"
	if _, err := p.conn.Exec(p.ctx, "set session_replication_role = default"); err != nil {
		err = p.conn.QueryRow(p.ctx, `with change (lift, reinstate) as (
				select format('alter table %s drop constraint %I', conrelid::regclass, conname),
					format('alter table %s add constraint %I %s', conrelid::regclass, conname, pg_get_constraintdef(oid))
				from pg_constraint where contype = 'f' and conparentid = 0
				union all select format('alter table %s disable trigger %I', tgrelid::regclass, tgname),
					format('alter table %s enable trigger %I', tgrelid::regclass, tgname)
				from pg_trigger where not tgisinternal and tgenabled = 'O'
			) select coalesce(string_agg(lift, '; '), ''), coalesce(string_agg(reinstate, '; '), '') from change`).Scan(&p.lift, &p.reinstate)
		if err != nil {
			return err
		}
	}
	p.saved, err = p.read()
	return err
}

func (p *postgresql) restore(advance bool) error {
	if err := p.disconnect(); err != nil {
		return err
	}
	now, err := p.read()
	if err != nil {
		return err
	}
	step := "0"
	if advance {
		step = "1000000"
	}
	db := p.conn.PgConn()
	if err := db.Exec(p.ctx, "begin; "+p.lift).Close(); err != nil {
		return err
	}
	for _, t := range p.tables {
		if now[t.Name].rows == p.saved[t.Name].rows {
			continue
		}
		if err := db.Exec(p.ctx, "delete from "+t.Quoted).Close(); err != nil {
			return err
		}
		if _, err := db.CopyFrom(p.ctx, strings.NewReader(p.saved[t.Name].rows), "copy "+t.Quoted+" from stdin"); err != nil {
			return err
		}
	}
	return db.Exec(p.ctx, p.reinstate+"; "+strings.ReplaceAll(p.sequences, "{step}", step)+"; commit").Close()
}

// disconnect ends what is left of the service's sessions.
func (p *postgresql) disconnect() error {
	_, err := p.conn.Exec(p.ctx, `do $$ begin loop
		perform pg_terminate_backend(pid) from pg_stat_activity
			where datname = current_database() and pid <> pg_backend_pid() and backend_type = 'client backend';
		exit when not found;
		perform pg_sleep(0.001), pg_stat_clear_snapshot();
	end loop; end $$`)
	return err
}

// read copies only tables that differ from the saved ones.
func (p *postgresql) read() (content, error) {
	sums, err := p.checksums()
	if err != nil {
		return nil, err
	}
	if p.sums == nil {
		p.sums = sums
	}
	c := make(content)
	for i, t := range p.tables {
		if saved, ok := p.saved[t.Name]; ok && sums[i] == p.sums[i] {
			c[t.Name] = saved
			continue
		}
		var rows bytes.Buffer
		if _, err := p.conn.PgConn().CopyTo(p.ctx, &rows, "copy "+t.Quoted+" to stdout"); err != nil {
			return nil, err
		}
		c[t.Name] = table{t.Columns, rows.String()}
	}
	return c, nil
}

func (p *postgresql) checksums() (sums []string, err error) {
	parts := make([]string, len(p.tables))
	for i, t := range p.tables {
		parts[i] = "(select count(*) || ' ' || coalesce(sum(hashtextextended(t::text, 0)), 0) from only " + t.Quoted + " t)"
	}
	err = p.conn.QueryRow(p.ctx, "select array["+strings.Join(parts, ", ")+"]::text[]").Scan(&sums)
	return sums, err
}

// leftovers ignores the lock of an outbox, because its forwarder may hold that at any moment.
func (p *postgresql) leftovers() ([]string, error) {
	rows, _ := p.conn.Query(p.ctx, `select 'the advisory lock ' || objid || ' is still held' from pg_locks
			where locktype = 'advisory' and pid <> pg_backend_pid() and database = (select oid from pg_database where datname = current_database())
				and (classid::bigint << 32 | objid::bigint) not in (
					select hashtextextended(relnamespace::regnamespace || '.' || relname, 0) from pg_class where relname like 'idempotency%outbox')
		union all select 'the temporary table ' || relname || ' still exists' from pg_class where relpersistence = 't' and relkind = 'r'`)
	found, err := pgx.CollectRows(rows, pgx.RowTo[string])
	slices.Sort(found)
	return found, err
}

func (p *postgresql) isWaiting(bool) (is bool) {
	_ = p.conn.QueryRow(p.ctx, "select exists (select from pg_stat_activity where datname = current_database() and wait_event_type = 'Lock')").Scan(&is)
	return is
}

func (p *postgresql) hasOneWriter() bool { return false }
