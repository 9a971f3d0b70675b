// Package idempotencytest provides crash tests and an in-memory store for services that use the
// idempotency middleware.
//
// The middleware protects only what your handler writes in its transaction. A crash can repeat or
// lose anything else, such as a write through another pool, an email or an in-memory counter, and
// ordinary tests won't notice. [Run] finds these bugs by running your service against a real
// database and crashing it after each SQL statement:
//
//	func TestLabelIsCreatedOnce(t *testing.T) {
//		idempotencytest.Run(t, "postgres://postgres:secret@localhost", func(s *idempotencytest.Service) *message.Router {
//			return newRouter(s, s.DSN, s.Broker) // your function, which migrates the database and adds the handlers
//		}, message.NewMessage("1", []byte("O-104")))
//	}
//
// After each crash, Run checks that your tables and published messages end up the same as in a run
// without failures. To check calls to other services too, have your fakes record them with
// [Service.Effect].
//
// For unit tests that need the middleware but no database, use [NewMemStore]. The [testing guide]
// has examples of both.
//
// [testing guide]: https://github.com/watermill-idempotency/idempotency/blob/main/docs/guides/testing.md
package idempotencytest
