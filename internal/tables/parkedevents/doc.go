// Package parkedevents stores parked events in SQL tables, where they wait for a retry or for an
// operator. It implements [parked.Table] for PostgreSQL, MySQL and SQLite. Package parking decides
// what to park and when to retry it.
//
// An event enters through [Table.Park]. When it's due, a worker takes it with [Table.Lease] and
// runs the handler. The worker then calls [Table.Finish] to delete the event, or [Table.Reschedule]
// if it failed again.
//
// # Names
//
// Each handler parks its events under a name, which has a row in idempotency_parked_name. That row
// holds the number and size of the name's events, and serves as the lock for changing them; see
// [nameTx].
//
// # Queues
//
// Each event has a row in idempotency_parked. Events with the same name and ordering key form a
// queue. Only the head of a queue can be retried, and the other events have the state
// [parked.Behind]. An event that's "set aside", such as a conflict, belongs to no queue and so
// blocks nothing.
//
// The schema calls a queue a "line", and an event's position in it a "place". The column "context"
// holds the event's [parked.Notes], held_until is when its lease expires, and served_at is a name's
// last heartbeat. All times are in microseconds.
//
// # The gate
//
// A new message must not overtake a parked event with the same ordering key or event ID. So after
// inserting a claim, the store runs a query called the gate. The gate is "closed" if there is such
// an event, and the middleware then parks the message instead of running the handler; see
// [Table.CheckGate].
package parkedevents
