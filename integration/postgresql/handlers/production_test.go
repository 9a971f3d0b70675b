package handlers

import "testing"

func TestProductionSetupOnSQLite(t *testing.T) {
	t.Parallel()
	inSQLite.ProductionSetup(t)
}
