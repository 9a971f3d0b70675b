package outbox

import (
	"context"
	"fmt"
	"reflect"
	"slices"
	"sync"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/compat"
	"github.com/watermill-idempotency/idempotency/internal/service"
)

// starts has the Publishers that forward a table or are about to. It's global because the database
// can tell services apart, but not one service's publishers.
var starts = struct {
	sync.Mutex

	all map[*start]bool
}{all: make(map[*start]bool)}

// start is a call to [Publisher.Start] or [Open].
type start struct {
	publisher *Publisher
	ctx       context.Context //nolint:containedctx // It's only checked for cancellation.

	// router is nil if the call had none.
	router *message.Router
}

// services returns the middlewares that the Publisher is known to belong to.
func (s *start) services() []*service.Service {
	if svc := s.publisher.outbox.service; svc != nil {
		return []*service.Service{svc}
	}
	return service.On(s.router)
}

// names returns the name given to WithOwner, or else those of the middlewares that are known by
// now.
func (s *start) names() []string {
	owner := &s.publisher.outbox.owner
	if owner.declared != nil {
		return *owner.declared
	}

	names := namesOf(s.services())
	if known := owner.ofMiddlewares.Load(); known != nil {
		return union(names, *known)
	}
	return names
}

// register identifies the Publisher by its middlewares, and refuses it if this process forwards its
// table to another publisher. Call it again whenever more is known about the middlewares.
func (s *start) register() {
	starts.Lock()
	defer starts.Unlock()

	o := s.publisher.outbox
	services := s.services()

	if i := slices.IndexFunc(services, func(svc *service.Service) bool { return svc.OrderingKey != "" }); i >= 0 {
		s.publisher.ofRouter.Store(services[i])
	}

	var rivalry *error
	for other := range starts.all {
		// An unrelated publisher's context may belong to another synctest bubble, so check it last.
		if !s.sharesTable(other) || other.hasEnded() {
			continue
		}

		switch {
		case isSamePublisher(s.publisher.broker, other.publisher.broker):
			// Nothing can go to the wrong broker, so modules that do this count as one service.
			services = append(services, other.services()...)
		case other.publisher.outbox.checkOwner() == nil && !s.isTwinOf(other):
			rivalry = new(s.rivalError(other))
		}
	}

	o.owner.identify(services)
	o.owner.isForwarded.Store(true)
	o.owner.rivalry.Store(rivalry)
	starts.all[s] = true
}

func (s *start) unregister() {
	starts.Lock()
	defer starts.Unlock()

	delete(starts.all, s)
}

// check returns an error if the Publisher has no right to its table. It's a [service.Check].
func (s *start) check() error {
	if s.hasEnded() {
		return nil
	}

	s.register()
	if err := s.publisher.outbox.claimAtStartup(s.ctx); err != nil {
		return fmt.Errorf("outbox: %w", err)
	}
	return nil
}

func (s *start) hasEnded() bool {
	return s.ctx.Err() != nil || s.publisher.stopped.Err() != nil
}

// sharesTable reports whether other is a different Publisher for the same table.
func (s *start) sharesTable(other *start) bool {
	a, b := s.publisher.outbox, other.publisher.outbox
	return a != b && a.table == b.table && b.isAt(*a.location.Load())
}

// isTwinOf reports whether two different publishers can be trusted to lead to the same broker, as
// when a test runs two instances of a service in one process.
func (s *start) isTwinOf(other *start) bool {
	a, b := s.publisher, other.publisher

	// WithOwner is also how a process without a middleware names itself, and that may have two
	// brokers.
	if ownerA, ownerB := a.outbox.owner.declared, b.outbox.owner.declared; ownerA != nil && ownerB != nil {
		return slices.Equal(*ownerA, *ownerB) && !compat.AreDifferentBrokers(a.broker, b.broker)
	}

	if reflect.TypeOf(a.broker) != reflect.TypeOf(b.broker) {
		return false
	}

	// An instance has a middleware of its own, or at least a router.
	ours, theirs := s.services(), other.services()
	if len(ours) > 0 && len(theirs) > 0 {
		isShared := slices.ContainsFunc(ours, func(svc *service.Service) bool { return slices.Contains(theirs, svc) })
		return !isShared && isSameService(s.names(), other.names())
	}
	hasOwnRouter := s.router != nil || len(ours) > 0
	otherHasOwnRouter := other.router != nil || len(theirs) > 0
	return hasOwnRouter && otherHasOwnRouter && s.router != other.router
}

func (s *start) rivalError(other *start) error {
	ours, theirs := s.names(), other.names()
	if len(ours) > 0 && len(theirs) > 0 && !isSameService(theirs, ours) {
		return s.publisher.outbox.otherOwnerError(theirs, ours)
	}

	return fmt.Errorf("%w: table %s would be forwarded to two publishers (%T and %T), and each would get some of the "+
		`other's messages; give one its own outbox with outbox.WithName("commands"), `+
		"or pass both the same outbox.WithOwner if they have the same broker and marshaler",
		idempotency.ErrSetup, s.publisher.outbox.table, other.publisher.broker, s.publisher.broker)
}

func isSamePublisher(a, b message.Publisher) bool {
	// Comparing two interfaces panics if the values in them aren't comparable.
	return reflect.ValueOf(a).Comparable() && a == b
}
