package pgtest

import (
	"context"
	"net"

	"github.com/jackc/pgx/v5/pgproto3"
	"github.com/jackc/pgx/v5/pgxpool"
)

// LoseCancelRequests keeps a pool's cancel requests from reaching the server. pgx sends one when a
// connection breaks, which would end the statement that's still running there.
func LoseCancelRequests(config *pgxpool.Config) {
	// TLS would hide the requests.
	config.ConnConfig.TLSConfig, config.ConnConfig.Fallbacks = nil, nil

	dial := config.ConnConfig.DialFunc
	config.ConnConfig.DialFunc = func(ctx context.Context, network, address string) (net.Conn, error) {
		conn, err := dial(ctx, network, address)
		if err != nil {
			return nil, err
		}
		return cancelLosingConn{conn}, nil
	}
}

type cancelLosingConn struct {
	net.Conn
}

func (c cancelLosingConn) Write(data []byte) (int, error) {
	const lengthSize = 4

	var request pgproto3.CancelRequest
	if len(data) > lengthSize && request.Decode(data[lengthSize:]) == nil {
		return len(data), c.Close()
	}
	return c.Conn.Write(data)
}
