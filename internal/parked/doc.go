// Package parked connects the three parties involved in parking an event, so that the middleware
// and the stores don't have to import package parking.
//
//   - A store keeps parked events in a [Table], and checks a [Gate] along with each claim to find
//     out whether the event has to wait behind a parked one.
//   - Package parking wraps the broker's subscriber. It adds the retries of parked events to the
//     broker's messages, and attaches [Hooks] to every message.
//   - The middleware calls the hooks through a [Parker]. It also supplies the [Host] from which
//     package parking gets its store and logger.
//
// Events are parked under a name that identifies their handler. The name is the handler's
// subscriber ID, unless the user has chosen another one with parking.Lot.
package parked
