package compat

import (
	"database/sql"
	"reflect"
	"slices"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/limits"
)

// This file finds the connection pools behind watermill-sql's subscriber and behind a store. If a
// field is renamed, the pool isn't found, so its size isn't checked.

// Pool is a connection pool of database/sql or pgx.
type Pool struct {
	// Size is the maximum number of connections, or 0 if there is none.
	Size int

	// Setting is what the user changes the size with.
	Setting string

	address string
}

// SharedPools returns the pools of a limited size that store uses, and from which sub takes a
// connection for as long as a handler runs. There are two if a *sql.DB is built on a pgx pool.
func SharedPools(sub message.Subscriber, store any) []Pool {
	configs, _ := configsOf(sub)
	if len(configs) != 1 || configs[0].adapter != sqlAdapter {
		return nil
	}

	ofStore := poolsBehind(reflect.ValueOf(store))
	return slices.DeleteFunc(poolsBehind(configs[0].subscriber.lookup("db")), func(pool Pool) bool {
		return pool.Size == 0 || !slices.Contains(ofStore, pool)
	})
}

// poolsBehind returns the pools that v gets its connections through, outermost first.
func poolsBehind(v reflect.Value) []Pool {
	var pools []Pool
	for range limits.MaxWrappers {
		v = concrete(v)
		if v.Kind() != reflect.Struct {
			break
		}

		switch {
		case v.Type() == reflect.TypeFor[sql.DB]() && v.CanAddr():
			size := (*sql.DB)(v.Addr().UnsafePointer()).Stats().MaxOpenConnections
			pools = append(pools, Pool{Size: size, Setting: "SetMaxOpenConns", address: addressOf(v)})

		case v.Type().String() == "pgxpool.Pool":
			size := fieldOrZero[int32](config{value: v}, "maxConns")
			return append(pools, Pool{Size: int(size), Setting: "MaxConns", address: addressOf(v)})
		}
		v = connectionSource(v)
	}
	return pools
}

// connectionSource returns the field that a struct gets its connections from, if any. The names are
// those in database/sql, pgx's stdlib and our stores. Adapters such as watermill-sql's and sqlx embed
// the pool instead.
func connectionSource(v reflect.Value) reflect.Value {
	var embedded reflect.Value
	for field, value := range v.Fields() {
		if slices.Contains([]string{"connector", "pool", "db", "store"}, field.Name) {
			return value
		}
		if field.Anonymous && !embedded.IsValid() {
			embedded = value
		}
	}
	return embedded
}
