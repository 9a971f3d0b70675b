// Package replay repairs what a bad release has written, by undoing a handler's work and running
// its events again. It's a command in your service's own binary, since only the service can identify
// and process its events. Call [Run] in place of router.Run:
//
//	if len(os.Args) > 1 && os.Args[1] == "replay" {
//		return replay.Run(ctx, router, os.Args[2:], os.Stdin, os.Stdout)
//	}
//
// A replay pauses the handlers, finds every event in the topic, and asks for confirmation. It then
// moves the events' claims and rows to a copy in one transaction, runs exactly those events in the
// topic's order, and resumes the handlers. It never moves a consumer group, publishes a message or
// repeats a call that was made with Call.Once.
//
// It needs PostgreSQL, with either store. The [replay guide] has the steps.
//
// [replay guide]: https://github.com/watermill-idempotency/idempotency/blob/main/docs/guides/replay.md
package replay
