package bench

import (
	"bytes"
	"context"
	"database/sql"
	"encoding/binary"
	"net"
	"testing"

	"github.com/stretchr/testify/require"
)

// countedConn counts each write as a round trip. It exposes the socket, so that the drivers and the
// library check it as they would in production.
type countedConn struct {
	*net.TCPConn

	db *backend
}

func (db *backend) dial(ctx context.Context, network, address string) (countedConn, error) {
	conn, err := new(net.Dialer).DialContext(ctx, network, address)
	if err != nil {
		return countedConn{}, err
	}
	return countedConn{TCPConn: conn.(*net.TCPConn), db: db}, nil
}

func (c countedConn) Write(data []byte) (int, error) {
	c.db.trips.Add(1)
	return c.TCPConn.Write(data)
}

func (c countedConn) NetConn() net.Conn {
	return c.TCPConn
}

// postgreSQLConn counts the statements that the server reports as completed or failed.
type postgreSQLConn struct {
	countedConn

	// A message can span several reads. header is the part of the next header that has arrived, and
	// bodyLeft is how much of the current message hasn't.
	header   []byte
	bodyLeft int
}

func (db *backend) dialPostgreSQL(ctx context.Context, network, address string) (net.Conn, error) {
	conn, err := db.dial(ctx, network, address)
	if err != nil {
		return nil, err
	}
	return &postgreSQLConn{countedConn: conn}, nil
}

func (c *postgreSQLConn) Read(data []byte) (int, error) {
	// A header has the message's type, and a length that includes itself.
	const lengthSize, headerSize = 4, 5
	const commandComplete, errorResponse = 'C', 'E'

	n, err := c.TCPConn.Read(data)
	for rest := data[:n]; len(rest) > 0; {
		skipped := min(c.bodyLeft, len(rest))
		c.bodyLeft -= skipped
		rest = rest[skipped:]

		taken := min(headerSize-len(c.header), len(rest))
		c.header = append(c.header, rest[:taken]...)
		rest = rest[taken:]
		if len(c.header) < headerSize {
			break
		}

		if c.header[0] == commandComplete || c.header[0] == errorResponse {
			c.db.statements.Add(1)
		}
		c.bodyLeft = int(binary.BigEndian.Uint32(c.header[1:])) - lengthSize
		c.header = c.header[:0]
	}
	return n, err
}

// mariaDBConn counts the statements that the driver sends, which writes one packet at a time.
type mariaDBConn struct {
	countedConn
}

func (db *backend) dialMariaDB(ctx context.Context, network, address string) (net.Conn, error) {
	conn, err := db.dial(ctx, network, address)
	if err != nil {
		return nil, err
	}
	return mariaDBConn{conn}, nil
}

func (c mariaDBConn) Write(data []byte) (int, error) {
	// A command's first packet has three bytes of length, the sequence number 0 and the command's code.
	const lengthSize = 3
	const query, executePrepared = "\x00\x03", "\x00\x17"

	packet := data[min(lengthSize, len(data)):]
	if text, isQuery := bytes.CutPrefix(packet, []byte(query)); isQuery {
		c.db.statements.Add(countStatements(text, true))
		if bytes.HasPrefix(text, []byte("delete")) {
			c.db.countBatch(string(text))
		}
	}
	if bytes.HasPrefix(packet, []byte(executePrepared)) {
		c.db.statements.Add(1)
	}
	return c.countedConn.Write(data)
}

// countStatements splits a text at the semicolons outside its string literals.
func countStatements(text []byte, hasBackslashEscapes bool) int64 {
	text = bytes.TrimRight(text, "; \t\n")

	statements := int64(1)
	isQuoted := false
	for i := 0; i < len(text); i++ {
		switch char := text[i]; {
		case char == '\\' && hasBackslashEscapes:
			i++
		case char == '\'':
			isQuoted = !isQuoted
		case char == ';' && !isQuoted:
			statements++
		}
	}
	return statements
}

// postgreSQLReads counts the rows and buffers of the tables in the service's schema. It needs
// PostgreSQL 15 or later.
func (db *backend) postgreSQLReads(b *testing.B) usage {
	b.Helper()

	// A session otherwise keeps its statistics to itself for up to ten seconds.
	const flush = "select pg_stat_force_next_flush()"
	db.exec(b, flush)
	db.onEachConn(b, func(conn *sql.Conn) {
		_, err := conn.ExecContext(b.Context(), flush)
		require.NoError(b, err)
	})

	const relations = " from pg_class where relnamespace = current_schema()::regnamespace"
	return usage{
		"rows-read": float64(db.number(b, "select sum(pg_stat_get_tuples_returned(oid))::bigint"+relations)),
		"buffers":   float64(db.number(b, "select sum(pg_stat_get_blocks_fetched(oid))::bigint"+relations)),
	}
}

// mariaDBReads returns a function that adds up the rows that the service's sessions have read.
func (db *backend) mariaDBReads() func(*testing.B) usage {
	const query = `select connection_id(), variable_value from information_schema.session_status
		where variable_name = 'rows_read'`
	bySession := map[int]float64{}

	return func(b *testing.B) usage {
		b.Helper()
		db.onEachConn(b, func(conn *sql.Conn) {
			var id int
			var rows float64
			require.NoError(b, conn.QueryRowContext(b.Context(), query).Scan(&id, &rows))
			bySession[id] = rows
		})

		var total float64
		for _, rows := range bySession {
			total += rows
		}
		return usage{"rows-read": total}
	}
}

// onEachConn visits the connections of the service's pool. It also opens as many as most work needs,
// since [backend.measure] can't count the CPU time of a session that begins later.
func (db *backend) onEachConn(b *testing.B, visit func(*sql.Conn)) {
	b.Helper()
	const usualConns = 12

	for range min(max(len(db.sessionIDs(b)), usualConns), backendConns) {
		conn, err := db.pool.Conn(b.Context())
		require.NoError(b, err)

		// The connection is kept until the end, or the pool would hand it out again.
		defer func() { require.NoError(b, conn.Close()) }()
		visit(conn)
	}
}
