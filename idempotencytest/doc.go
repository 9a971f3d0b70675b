// Package idempotencytest helps you test a service that uses package idempotency. You need it only in tests.
//
// The middleware protects only writes in the handler's transaction. A write through another pool, an email or a count in memory is
// repeated or lost in a crash, and ordinary tests never crash. [Run] finds such mistakes by crashing your service after each
// statement, on a real database:
//
//	func TestLabelIsCreatedOnce(t *testing.T) {
//		idempotencytest.Run(t, "postgres://postgres:secret@localhost", func(s *idempotencytest.Service) *message.Router {
//			return newRouter(s, s.DSN, s.Broker) // your function, which migrates the database and adds the handlers
//		}, message.NewMessage("1", []byte("O-104")))
//	}
//
// By default, Run compares all tables and all published messages with those of an undisturbed run. It sees calls to other services
// only if your fakes record them with [Service.Effect].
//
// For unit tests that need the middleware but no database, [NewMemStore] returns a store in memory.
package idempotencytest
