package service

import (
	"maps"
	"runtime"
	"slices"
	"sync"
	"weak"

	"github.com/ThreeDotsLabs/watermill/message"
)

// Check decides whether a router may run.
type Check func() error

// routers leads from a router to the middlewares that are installed on it, since Watermill has no
// place to attach them. The pointers are weak so that a router can be garbage collected. Its
// plugins keep its services alive.
var routers = struct {
	sync.Mutex

	all map[weak.Pointer[message.Router]]*routerState
}{all: make(map[weak.Pointer[message.Router]]*routerState)}

type routerState struct {
	services []weak.Pointer[Service]

	// pending counts the calls to Install whose plugins have yet to run.
	pending int

	checks map[*Check]Check
}

// Attach records a call to Install. Its plugin must call [Service.SetUp].
func (s *Service) Attach(router *message.Router) {
	s.Readers.expect(router.Running())

	routers.Lock()
	defer routers.Unlock()

	state := stateOfLocked(router)
	state.services = append(state.services, weak.Make(s))
	state.pending++
}

// SetUp records the subscriber IDs of a router that's starting. The last call for a router runs the
// checks, now that all its middlewares have their names.
func (s *Service) SetUp(router *message.Router, subscriberIDs []string) error {
	s.addHandlers(subscriberIDs)

	routers.Lock()
	state := stateOfLocked(router)
	state.pending--
	isLast := state.pending == 0
	checks := slices.Collect(maps.Values(state.checks))
	routers.Unlock()

	if !isLast {
		return nil
	}

	for _, installed := range On(router) {
		installed.mu.Lock()
		checks = append(checks, installed.checks...)
		installed.mu.Unlock()
	}
	for _, check := range checks {
		if err := check(); err != nil {
			return err
		}
	}
	return nil
}

// On returns the services of the middlewares that are installed on a router, which may be nil.
func On(router *message.Router) []*Service {
	routers.Lock()
	defer routers.Unlock()

	state, ok := routers.all[weak.Make(router)]
	if !ok {
		return nil
	}

	var services []*Service
	for _, pointer := range state.services {
		if s := pointer.Value(); s != nil && !slices.Contains(services, s) {
			services = append(services, s)
		}
	}
	return services
}

// BeforeRun makes router.Run fail if check does, provided that the router has Install. Unlike
// router.AddPlugin, it's safe to call while the router is starting.
func BeforeRun(router *message.Router, check Check) (remove func()) {
	routers.Lock()
	defer routers.Unlock()

	state := stateOfLocked(router)
	state.checks[&check] = check

	return func() {
		routers.Lock()
		defer routers.Unlock()

		delete(state.checks, &check)
	}
}

// AddCheck is like [BeforeRun], for all the routers that the middleware is ever installed on.
func (s *Service) AddCheck(check Check) {
	s.mu.Lock()
	defer s.mu.Unlock()

	s.checks = append(s.checks, check)
}

func stateOfLocked(router *message.Router) *routerState {
	key := weak.Make(router)
	if routers.all[key] == nil {
		routers.all[key] = &routerState{checks: make(map[*Check]Check)}
		runtime.AddCleanup(router, forgetRouter, key)
	}
	return routers.all[key]
}

func forgetRouter(key weak.Pointer[message.Router]) {
	routers.Lock()
	defer routers.Unlock()

	delete(routers.all, key)
}
