package main

import (
	"context"
	"database/sql"
	"fmt"
	"net"
	"sync/atomic"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/stdlib"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

// open prints the number of requests of each event. It must call no method of pgx, because the linker would keep that.
func open(ctx context.Context, address string, _ *message.Router) (idempotency.Store, message.NoPublishHandlerFunc) {
	config := must(pgx.ParseConfig(address))
	config.DialFunc = func(ctx context.Context, network, address string) (net.Conn, error) {
		conn, err := new(net.Dialer).DialContext(ctx, network, address)
		return counted{conn}, err
	}
	afterEvent = func() { fmt.Println(requests.Swap(0)) }

	store := must(sqlstore.Open(ctx, must(sql.Open("pgx", stdlib.RegisterConnConfig(config))), sqlstore.PostgreSQL()))
	return store, func(msg *message.Message) error {
		_, err := store.DB().ExecContext(msg.Context(), insertLabel)
		return err
	}
}

var requests atomic.Int64

type counted struct{ net.Conn }

func (c counted) Write(data []byte) (int, error) {
	requests.Add(1)
	return c.Conn.Write(data)
}
