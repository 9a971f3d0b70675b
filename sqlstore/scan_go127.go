//go:build go1.27

package sqlstore

import (
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"

	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
)

var _ driver.RowsColumnScanner = (*scanningRows)(nil)

// ScanColumn implements [driver.RowsColumnScanner]. Asking the real driver is slower, so
// database/sql converts the value whenever pgx would have left that to database/sql too.
func (r *scanningRows) ScanColumn(scanCtx driver.ScanContext, index int, dest any) error {
	value := r.current[index]

	if !drivers.PgxScansItself(dest) {
		err := sql.ConvertAssign(scanCtx, dest, value)
		if err == nil || !drivers.IsPgxAdapter(dest) {
			return err
		}
	}

	err := r.scanWithDriver(r.current, index, dest)
	if !errors.Is(err, drivers.ErrPgxUnavailable) {
		return err
	}

	// The driver may not be pgx at all, in which case this is what its pool would do.
	if err := sql.ConvertAssign(scanCtx, dest, value); err != nil {
		return fmt.Errorf("%w; inside a handler, scan JSON into a []byte and unmarshal it, "+
			"and scan an array or a range through pgx's pgtype.Map.SQLScanner", err)
	}
	return nil
}
