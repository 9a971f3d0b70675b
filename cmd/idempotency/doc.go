// Command idempotency lists parked and failed events, uncertain calls, waiting returned messages and outboxes, and lets you
// repair them.
// It connects to your service's database, so the service does not have to run. You need it only if you want the actions of the operator
// page in a terminal or a script. It can also create the library's tables in a migration job.
//
//	export DATABASE_URL=postgres://localhost/shop
//	idempotency status
//	idempotency event order-placed/O-104
//	idempotency retry shipping.create-label order-placed/O-104
//
// By default, the command describes each change and asks before it makes it. "idempotency help" lists all commands. The documentation of
// [github.com/watermill-idempotency/idempotency/operator.Run] explains --yes, --json and the numbers of parked events.
//
// # The database
//
// DATABASE_URL has one of these forms:
//
//	postgres://user:password@localhost/shop   PostgreSQL
//	mysql://user:password@localhost/shop      MySQL or MariaDB
//	user:password@tcp(localhost:3306)/shop    the same, in the form of the Go driver
//	sqlite:orders.db                          SQLite
//
// In a URL, write special characters of the password as %XX, such as %40 for @.
//
// The addresses of golang-migrate work too, such as pgx5://localhost/shop and mysql://user:password@tcp(host)/shop. The command ignores
// their options that begin with x-, except for the certificates of MySQL, as in tls=custom&x-tls-ca=%2Fetc%2Fca.pem.
// It works behind PgBouncer in transaction mode, because it sets default_query_exec_mode=cache_describe unless the address names a mode.
//
// IDEMPOTENCY_SCHEMA names the schema of the tables on PostgreSQL, or their database on MySQL. The default is the first schema of the
// search path, or the database in DATABASE_URL.
//
// To look, the database role needs SELECT on the library's tables. To make changes, it needs the same privileges as your service.
// Only "idempotency migrate" creates or updates tables. The other commands give up if they cannot open the database within 10 seconds.
//
// # Migration files
//
// If golang-migrate or goose creates your tables, this command adds those of the library to its folder. It needs no database, and does
// what [github.com/watermill-idempotency/idempotency/postgres.WriteMigrations] describes:
//
//	idempotency write-migrations postgres db/migrations
//
// The other dialects are mysql and sqlite. Add --outbox for the table of package outbox, or --outbox=NAME for each outbox with a name.
// In the folder of another tool, such as Atlas or Flyway, the command prints what is left to do.
//
// # Exit code
//
// The exit code is 0 if the command did what you asked, and 1 if it did not. If status cannot read a part of the data, it prints the
// other parts and exits with 1. The problems that status lists do not change the exit code.
package main
