package drivertest

import (
	"context"
	"database/sql"
	"fmt"
	"maps"
	"os"
	"regexp"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// differences has an example for each row of the manual's table, and the driver that shows it.
var differences = map[string]struct {
	driver  string
	example func(s subject) step
}{
	"an ignored error": {"pgx", func(subject) step { return call{Text: "select 1/0"} }},
	"a statement that is cancelled": {"pgx", func(subject) step {
		runs := 0
		return code(func(ctx context.Context, r *recording) {
			if runs++; runs > 1 {
				r.note("the handler runs again")
				return
			}
			ctx, cancel := context.WithTimeout(ctx, time.Second)
			defer cancel()
			_, _ = r.db.ExecContext(ctx, "select pg_sleep(5)")
		})
	}},
	"`Commit`": {"pgx", func(subject) step {
		return program{transaction{Body: program{call{Text: "set local work_mem = 77"}}}, call{Text: "show work_mem", IsQuery: true}}
	}},
	"a write beside a transaction": {"pgx", func(subject) step {
		return transaction{Body: program{insertNote, beside{insertNote}}, End: "rollback"}
	}},
	"parallel transactions": {"pgx", func(subject) step {
		lock := call{Text: "select id from item for update skip locked", IsQuery: true}
		return transaction{Body: program{lock, transaction{Body: program{lock}}}}
	}},
	"a transaction that stays open": {"pgx", func(subject) step {
		return code(func(ctx context.Context, r *recording) {
			if tx, err := r.db.BeginTx(ctx, nil); r.ok("BeginTx", err) {
				insertNote.run(ctx, r, tx)
				r.forgotten = tx
			}
		})
	}},
	"`ROW_COUNT()`": {"multi", func(subject) step {
		return transaction{Body: program{call{Text: "call clear()"}, call{Text: "select row_count()", IsQuery: true}}}
	}},
	"a read beside a transaction": {"pgx", func(subject) step { return transaction{Body: program{insertNote, beside{readNotes}}} }},
	"a read without a transaction": {"multi", func(s subject) step {
		return program{readNotes, code(func(ctx context.Context, r *recording) { insertNote.run(ctx, r, s.Pool) }), readNotes}
	}},
	"two isolation levels": {"pgx", func(subject) step {
		return program{transaction{}, transaction{Options: sql.TxOptions{Isolation: sql.LevelSerializable}}}
	}},
	"`ReadOnly`": {"pgx", func(subject) step {
		return transaction{Options: sql.TxOptions{ReadOnly: true}, Body: program{call{Text: "select n from note for update"}}}
	}},
	"`COMMIT` as SQL": {"pgx", func(subject) step { return call{Text: "begin; commit"} }},
	"`BEGIN` as SQL":  {"mattn", func(subject) step { return call{Text: "begin immediate; delete from note; commit"} }},
	"`PRAGMA`": {"mattn", func(subject) step {
		read := call{Text: "pragma foreign_keys", IsQuery: true}
		return connection{Body: program{call{Text: "pragma foreign_keys = off"}, read, call{Text: "pragma foreign_keys = on"}, read}}
	}},
	"a `Conn` that you keep": {"pgx", func(subject) step {
		return code(func(ctx context.Context, r *recording) {
			if conn, err := r.db.Conn(ctx); r.ok("Conn", err) {
				readNotes.run(ctx, r, conn)
				r.kept = conn
			}
		})
	}},
	"DDL and `TRUNCATE`": {"multi", func(subject) step { return call{Text: "truncate note"} }},
	"unread rows": {"mattn", func(subject) step {
		return call{Text: "select abs(-9223372036854775806 - id) from item", IsQuery: true, Limit: 1}
	}},
	"`Prepare`": {"pgx", func(subject) step { return transaction{Body: program{call{Text: "nonsense", IsPrepared: true}}} }},
	"`Conn.Raw`": {"pgx", func(subject) step {
		return code(func(ctx context.Context, r *recording) {
			if conn, err := r.db.Conn(ctx); r.ok("Conn", err) {
				r.note(conn.Raw(func(conn any) error { return fmt.Errorf("%T", conn) }), conn.Close())
			}
		})
	}},
	"limits and `Stats`": {"pgx", func(subject) step {
		return code(func(_ context.Context, r *recording) { r.note(r.db.Stats().MaxOpenConnections) })
	}},
}

var (
	insertNote = call{Text: "insert into note values (1)"}
	readNotes  = call{Text: "select * from note", IsQuery: true}
)

// known reports whether the manual names a difference between store.DB() and the pool.
func known(difference string) bool {
	_, ok := differences[difference]
	return ok
}

func TestManualHasTheDifferences(t *testing.T) {
	t.Parallel()
	page, err := os.ReadFile("../../docs/guides/repositories.md")
	require.NoError(t, err)

	var rows []string
	for _, row := range regexp.MustCompile(`(?m)^\| \*\*(.+?)\*\*`).FindAllStringSubmatch(string(page), -1) {
		rows = append(rows, row[1])
	}

	require.ElementsMatch(t, slices.Collect(maps.Keys(differences)), rows)
}

// TestDifferencesExist fails when a row of the manual can go.
func TestDifferencesExist(t *testing.T) {
	t.Parallel()
	onDrivers(t, "pgx multi mattn", func(t *testing.T, s subject) {
		s.createTables(t)
		for name, d := range differences {
			if s.is(d.driver) {
				require.NotEqual(t, s.observe(t, program{d.example(s)}, s.Pool), s.observe(t, program{d.example(s)}, nil), name)
			}
		}
	})
}
