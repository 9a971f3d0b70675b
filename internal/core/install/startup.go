package install

import (
	"fmt"
	"runtime"
	"slices"
	"strings"
	"weak"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/compat"
	"github.com/watermill-idempotency/idempotency/internal/logs"
)

// Each call to Install adds its own plugin to the router. While those plugins run, they find each
// other's installations in registry.starting. Those pointers are weak, and it's the router's
// decorators that keep an installation alive.

// ensureInstallation returns this Installer's installation on a router that is starting, and
// creates it if necessary. It also returns the installations of all middlewares on that router so
// far.
func (i *Installer) ensureInstallation(router *message.Router) (own *installation, all []*installation) {
	registry.mu.Lock()
	defer registry.mu.Unlock()

	key := weak.Make(router)
	all = startingInstallationsLocked(key)
	for _, in := range all {
		if in.installer == i {
			return in, all
		}
	}

	own = newInstallation(i, router)
	registry.starting[key] = append(registry.starting[key], weak.Make(own))

	// The entry is normally removed when the first handler starts, but that never happens if
	// another plugin fails.
	runtime.AddCleanup(router, func(key weak.Pointer[message.Router]) { takeInstallations(key) }, key)

	return own, append(all, own)
}

// takeInstallations removes a starting router from the registry and returns its installations.
// Later calls for the same router return nil.
func takeInstallations(router weak.Pointer[message.Router]) []*installation {
	registry.mu.Lock()
	defer registry.mu.Unlock()

	installations := startingInstallationsLocked(router)
	delete(registry.starting, router)
	return installations
}

// startingInstallationsLocked returns a starting router's installations, unless they have been
// garbage collected along with the router. The caller must hold registry.mu.
func startingInstallationsLocked(router weak.Pointer[message.Router]) []*installation {
	var installations []*installation
	for _, pointer := range registry.starting[router] {
		if in := pointer.Value(); in != nil {
			installations = append(installations, in)
		}
	}
	return installations
}

// abortStartup releases the subscriber IDs of all middlewares on a router that won't start.
func abortStartup(router *message.Router) {
	for _, in := range takeInstallations(weak.Make(router)) {
		in.handlers.release()
	}
}

// completeStartup ends a router's setup once every plugin has run, and logs the handlers and
// options that the calls to Install have missed.
func (in *installation) completeStartup(router *message.Router) {
	// Only the first caller gets the installations, so these lines are logged once per router.
	installations := takeInstallations(weak.Make(router))
	if len(installations) > 0 {
		in.logLeftOutHandlers(in.initialHandlers, installations)
		in.logUnknownIDs(logs.UnknownIsolatedID, in.installer.IsolatedIDs)
		in.logUnknownIDs(logs.UnknownRollbackID, in.installer.RollbackIDs)
	}
}

// logLeftOutHandlers lists the handlers that none of the router's middlewares protects.
func (in *installation) logLeftOutHandlers(handlers []string, installations []*installation) {
	var leftOut []string
	for _, handler := range handlers {
		coversHandler := func(other *installation) bool { return other.covers(handler) }
		if !compat.IsRelay(handler) && !slices.ContainsFunc(installations, coversHandler) {
			leftOut = append(leftOut, handler)
		}
	}
	if len(leftOut) == 0 {
		return
	}

	const prefix = "idempotency: these handlers are left out of deduplication and may process an event twice: "
	fields := watermill.LogFields{"note": "handlers added after router.Run aren't listed"}
	in.installer.Logger.Info(prefix+strings.Join(leftOut, ", "), fields)
}

// logUnknownIDs reports a store option that has no effect because no handler has its subscriber ID.
func (in *installation) logUnknownIDs(mistake logs.Label, ids []string) {
	line := "idempotency: " + string(mistake) +
		"; fix the ID, unless its handler is added later or runs on another router"

	installer := in.installer
	for _, id := range ids {
		if installer.IsRunning(id) {
			continue
		}

		fields := watermill.LogFields{"subscriber": id}
		if installer.HandlerFilter != nil {
			// A service that uses WithHandlers may add the handler after router.Run, which
			// shouldn't raise an alert.
			installer.Logger.Info(line, fields)
			continue
		}

		installer.Logger.Error(logs.RecordMistake(mistake, line),
			fmt.Errorf("the protected handlers' subscriber IDs are %q", slices.Sorted(in.handlers.ids)), fields)
	}
}
