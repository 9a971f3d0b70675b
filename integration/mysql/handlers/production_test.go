package handlers

import "testing"

func TestProductionSetup(t *testing.T) {
	t.Parallel()
	database(t).ProductionSetup(t)
}
