// Package storetest is a conformance suite for [idempotency.Store] implementations. Use it if
// you're writing a store for another database or wrapping an existing one. To test your handlers,
// use package idempotencytest instead.
//
// Call [Run] from one of your tests:
//
//	func TestStore(t *testing.T) {
//		storetest.Run(t, func(t *testing.T) storetest.Backend {
//			store := … // a new, empty store for each test
//			return storetest.Backend{Store: store, Write: …, Effects: …}
//		})
//	}
//
// The suite tests the Store interface and the optional interfaces that your store implements. To
// also test how it handles failures such as a lost connection, set the optional functions in
// [Backend].
//
// Minor releases may add tests, but only for behavior that the interfaces already require.
package storetest
