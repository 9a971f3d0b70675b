package main

import (
	_ "github.com/go-sql-driver/mysql"

	"github.com/watermill-idempotency/idempotency/sqlstore"
)

func init() {
	dialects["mysql"] = sqlstore.MySQL()
	hasOutbox["mysql"] = true
}
