package storetest_test

import "testing"

func TestExample(t *testing.T) {
	t.Parallel()
	testStore(t)
}
