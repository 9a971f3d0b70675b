package sqlstore

import (
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// Dialect selects the type of database: [PostgreSQL], [MySQL] or [SQLite].
type Dialect struct {
	tables tables.Dialect
}

// PostgreSQL returns the dialect for PostgreSQL 13 or later. It's tested with pgx/v5/stdlib, lib/pq
// and bun's pgdriver, and uses the same tables as package postgres.
//
// If you use bun, prefer pgx, because pgdriver times out statements after 10 seconds by default.
// Using the outbox with pgdriver requires pgdriver 1.3 or later. With 1.2.3, the outbox fails at
// startup with "custom IsolationLevel is not supported".
func PostgreSQL() Dialect {
	return Dialect{tables: tables.PostgreSQL{}}
}

// MySQL returns the dialect for MySQL 8.0 or later and MariaDB 10.11 or later. It's tested with
// go-sql-driver/mysql.
func MySQL() Dialect {
	return Dialect{tables: tables.MySQL{}}
}

// SQLite returns the dialect for SQLite 3.35 or later. It's tested with modernc.org/sqlite,
// mattn/go-sqlite3 and ncruces/go-sqlite3.
func SQLite() Dialect {
	return Dialect{tables: tables.SQLite{}}
}
