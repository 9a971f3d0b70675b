package parking

import "testing"

// HideContextKeys simulates a version of Go in which a context's keys can't be found. The test must
// not be parallel.
func HideContextKeys(t *testing.T) {
	t.Helper()
	original := canFindContextKeys
	canFindContextKeys = func() bool { return false }
	t.Cleanup(func() { canFindContextKeys = original })
}
