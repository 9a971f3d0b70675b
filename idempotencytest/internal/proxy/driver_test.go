package proxy

import (
	"context"
	"database/sql/driver"
	"errors"
	"testing"

	"github.com/stretchr/testify/require"
)

// Real drivers overwrite their memory too rarely for a test, so this one does it at each Close.
func TestNothingReadsTheMemoryOfACutConnection(t *testing.T) {
	t.Parallel()
	instance := new(Driver).AddInstance("", NewRecorder(nil), errors.New("injected"), errors.New("closed"))
	conn, err := instance.connect(func() (driver.Conn, error) { return wipingConn{memory: []byte{7}}, nil })
	require.NoError(t, err)
	prepared, err := conn.(*driverConn).PrepareContext(t.Context(), "select ?")
	require.NoError(t, err)
	rows, err := prepared.(*driverStmt).QueryContext(t.Context(), nil)
	require.NoError(t, err)
	row := make([]driver.Value, 1)
	require.NoError(t, rows.Next(row))

	instance.Close()

	require.Equal(t, []byte{7}, row[0])
	require.Equal(t, 7, prepared.NumInput())
}

// wipingConn serves as its own statement and rows, and answers from its memory.
type wipingConn struct {
	driver.Conn
	driver.Stmt
	memory []byte
}

func (c wipingConn) Close() error {
	clear(c.memory)
	return nil
}

func (c wipingConn) Next(to []driver.Value) error {
	to[0] = c.memory
	return nil
}

func (c wipingConn) NumInput() int     { return int(c.memory[0]) }
func (c wipingConn) Columns() []string { return []string{"value"} }

func (c wipingConn) PrepareContext(context.Context, string) (driver.Stmt, error) { return c, nil }

func (c wipingConn) QueryContext(context.Context, []driver.NamedValue) (driver.Rows, error) {
	return c, nil
}

func (c wipingConn) ExecContext(context.Context, string, []driver.NamedValue) (driver.Result, error) {
	return driver.ResultNoRows, nil
}
