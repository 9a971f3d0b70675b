// Package storetest checks an implementation of [idempotency.Store]. You need it only if you write a store for another database, or
// wrap one. To test your handlers, use package idempotencytest.
//
// Call [Run] from a test of your store:
//
//	func TestStore(t *testing.T) {
//		storetest.Run(t, func(t *testing.T) storetest.Backend {
//			store := … // empty, for this test alone
//			return storetest.Backend{Store: store, Write: …, Effects: …}
//		})
//	}
//
// By default, the suite tests the Store and each optional interface that it implements. To test failures as well, such as a lost
// connection, set the optional functions of [Backend].
//
// A minor version may add tests, but only for rules that the contract already had.
package storetest
