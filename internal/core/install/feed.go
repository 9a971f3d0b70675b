package install

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/ThreeDotsLabs/watermill"

	"github.com/watermill-idempotency/idempotency/internal/contract"
	"github.com/watermill-idempotency/idempotency/internal/core/pause"
	"github.com/watermill-idempotency/idempotency/internal/fault"
)

// feedTimeout keeps an unresponsive database from blocking a router's startup for good.
const feedTimeout = 30 * time.Second

// History is what a store remembers about the readers of a topic.
type History interface {
	// RecentTopics returns the topics of a subscriber's newest claims.
	RecentTopics(ctx context.Context, subscriberID string) ([]string, error)

	// Readers lists the subscriber IDs that have claims, under the topics of their newest ones. The
	// handlers that start together share the result, so don't modify it.
	Readers(ctx context.Context) (map[string][]string, error)

	// Feeds returns a topic's records, or none if the role can't read them.
	Feeds(ctx context.Context, topic string) ([]FeedRecord, error)

	// SaveFeed adds a record unless the subscriber ID has one of that kind for the topic, or the role
	// can't write it.
	SaveFeed(ctx context.Context, topic string, record FeedRecord) error
}

// FeedRecord says that a subscriber ID reads a topic through a [contract.Feed]. Its JSON is a storage
// format.
type FeedRecord struct {
	SubscriberID string `json:"subscriber"`
	Kind         string `json:"kind"`

	// Prefix is the subscriber prefix of the handler's service.
	Prefix string `json:"prefix"`

	// WasNew is false if the feed already existed at SavedAt.
	WasNew bool `json:"new"`

	SavedAt time.Time `json:"-"`
}

// feedGuard keeps one handler from getting a new consumer group or queue by accident. The NewPubSub
// functions name those after the subscriber ID, so a change of ID or of subscriber replaces them.
type feedGuard struct {
	installation *installation
	history      History
	routerIDs    map[string]bool

	prefix, handler, id, topic string

	// admitted holds the names of the feeds that have passed, so that a resume doesn't check again.
	admitted sync.Map
}

// admit implements contract.Protected.Admit.
func (g *feedGuard) admit(ctx context.Context, feed contract.Feed) error {
	name := feed.NameFor(g.id)
	if _, ok := g.admitted.Load(name); ok || g.history == nil {
		return nil
	}

	exists, err := feed.Exists(name)
	if err != nil {
		return fmt.Errorf("look for %s %q: %w", feed.Kind, name, err)
	}

	if exists {
		// An established handler doesn't have to wait for the database in order to start.
		go g.save(ctx, feed, false)
	} else if err := g.admitNew(ctx, feed, name); err != nil {
		return err
	}

	g.admitted.Store(name, true)
	return nil
}

// admitNew records a feed that doesn't exist yet, or says why it must not be created.
func (g *feedGuard) admitNew(ctx context.Context, feed contract.Feed, name string) error {
	objection, err := g.findObjection(ctx, feed)
	if err != nil {
		return fmt.Errorf("check whether the handler may have the new %s %q: %w", feed.Kind, name, err)
	}
	if objection == "" {
		g.save(ctx, feed, true)
		return nil
	}

	// Another instance may have created the feed and processed its first event during the search.
	if exists, err := feed.Exists(name); exists || err != nil {
		return err
	}

	harm := "miss the events that are waiting in the old one"
	if feed.HasEventsBefore != nil {
		harm = "read the topic from the beginning and could apply old events twice"
	}
	return fmt.Errorf("%w: handler %q would get the new %s %q, which would %s: %s; %s; "+
		"if the handler really is new, or to go ahead anyway, add %q to Config.StartAfresh for one deployment",
		fault.ErrSetup, g.handler, feed.Kind, name, harm, objection, feed.HowToKeep, g.id)
}

// findObjection returns the reason against a new feed along with the fix, or "" if there is none.
func (g *feedGuard) findObjection(ctx context.Context, feed contract.Feed) (string, error) {
	if slices.Contains(feed.StartAfresh, g.id) {
		return "", nil
	}

	ctx, cancel := context.WithTimeout(ctx, feedTimeout)
	defer cancel()

	// An instance saves its record before its first claim, so read them in the opposite order.
	topics, err := g.history.RecentTopics(ctx, g.id)
	if err != nil {
		return "", err
	}
	records, err := g.history.Feeds(ctx, g.topic)
	if err != nil {
		return "", err
	}

	hasProcessed := slices.Contains(topics, g.topic)
	own := slices.IndexFunc(records, func(r FeedRecord) bool { return r.SubscriberID == g.id && r.Kind == feed.Kind })
	switch {
	case own >= 0 && hasProcessed:
		return g.checkLostFeed(feed, records[own])
	case own >= 0:
		return "", nil
	case hasProcessed:
		return "the handler has processed this topic through another subscriber, so keep that subscriber", nil
	default:
		return g.checkNewHandler(ctx, feed, records)
	}
}

// checkLostFeed decides about a feed that the broker has dropped, as when offsets expire. The claims
// make it safe to read the topic again, unless retention has deleted some.
func (g *feedGuard) checkLostFeed(feed contract.Feed, record FeedRecord) (string, error) {
	runner := g.installation.installer.Runner

	// A replay horizon rejects the events whose claims may be gone.
	if feed.HasEventsBefore == nil || runner.Retention == nil || runner.Events.Horizon != nil {
		return "", nil
	}

	cutoff := time.Now().Add(-*runner.Retention)
	if record.WasNew && record.SavedAt.After(cutoff) {
		return "", nil
	}

	if hasOld, err := feed.HasEventsBefore(cutoff); !hasOld || err != nil {
		return "", err
	}
	return fmt.Sprintf("the group's offsets are gone, and the topic has events older than WithRetention (%v), "+
		"whose claims may have been deleted, so first set the group's offsets to a time within that period",
		*runner.Retention), nil
}

// checkNewHandler looks for signs that a handler without any history has run under another name.
func (g *feedGuard) checkNewHandler(ctx context.Context, feed contract.Feed, records []FeedRecord) (string, error) {
	// Without a prefix, the user has spelled out each subscriber ID, and a rename can't change it.
	if g.prefix == "" && g.id != g.handler {
		return "", nil
	}

	readers, err := g.history.Readers(ctx)
	if err != nil {
		return "", err
	}

	for _, id := range readers[g.topic] {
		if objection := g.checkPredecessor(id, readers, records); objection != "" {
			return objection, nil
		}
	}

	// An old consumer group or queue may be a sibling's.
	hasSibling := slices.ContainsFunc(readers[g.topic], g.isInUse)
	if hasSibling || !g.installation.coversAll() {
		return "", nil
	}
	return g.checkEarlierFeeds(feed), nil
}

// checkPredecessor decides whether a subscriber ID that has processed the topic used to be this
// handler's. Other services that share the database often read the topic too.
func (g *feedGuard) checkPredecessor(id string, readers map[string][]string, records []FeedRecord) string {
	if g.isInUse(id) {
		return ""
	}

	// Without a record, the other ID's prefix has to be guessed.
	name := strings.TrimPrefix(g.id, g.prefix)
	otherPrefix := strings.TrimSuffix(id, name)
	isSameService := strings.HasPrefix(id, g.prefix)
	if i := slices.IndexFunc(records, func(r FeedRecord) bool { return r.SubscriberID == id && r.Prefix != "" }); i >= 0 {
		otherPrefix = records[i].Prefix
		isSameService = otherPrefix == g.prefix
	}

	if id == otherPrefix+name && g.hasAllHandlersOf(otherPrefix, readers) {
		return fmt.Sprintf("%q has processed this topic, and this router has all the handlers with the prefix %q, "+
			"so if you changed WithSubscriberPrefix, change it back", id, otherPrefix)
	}
	if isSameService {
		return fmt.Sprintf("%q has processed this topic but isn't on this router, "+
			"so if you renamed that handler, add WithSubscriberIDs(map[string]string{%q: %q})", id, g.handler, id)
	}
	return ""
}

// hasAllHandlersOf reports whether every reader that has the prefix is named after a handler of this
// router. Another service would have handlers of its own.
func (g *feedGuard) hasAllHandlersOf(prefix string, readers map[string][]string) bool {
	for _, id := range slices.Concat(slices.Collect(maps.Values(readers))...) {
		name, hasPrefix := strings.CutPrefix(id, prefix)
		if hasPrefix && !pause.Owns(id) && !g.isInUse(id) && !g.routerIDs[g.prefix+name] {
			return false
		}
	}
	return true
}

// checkEarlierFeeds looks for the feed of a service that's adopting the middleware. Such a service
// has no claims, so only a name like its own tells it from a new one.
func (g *feedGuard) checkEarlierFeeds(feed contract.Feed) string {
	service := strings.TrimRight(g.prefix, ".-_:/")
	if service == "" {
		return ""
	}

	names := map[string]bool{feed.NameFor(service): true}
	for _, separator := range []string{".", "-", "_"} {
		names[feed.NameFor(service+separator+g.handler)] = true
	}
	delete(names, feed.NameFor(g.id))

	for _, name := range slices.Sorted(maps.Keys(names)) {
		// The service may have permission only for its own names, so an error proves nothing.
		if exists, _ := feed.Exists(name); exists {
			return fmt.Sprintf("the %s %q reads this topic, so if it's this handler's, keep its subscriber", feed.Kind, name)
		}
	}
	return ""
}

func (g *feedGuard) isInUse(subscriberID string) bool {
	return g.routerIDs[subscriberID] || g.installation.installer.IsRunning(subscriberID)
}

// save records the feed. A missing record can only lead to a needless refusal, and the next startup
// tries again, so an error doesn't stop the handler.
func (g *feedGuard) save(ctx context.Context, feed contract.Feed, isNew bool) {
	ctx, cancel := context.WithTimeout(ctx, feedTimeout)
	defer cancel()

	record := FeedRecord{SubscriberID: g.id, Kind: feed.Kind, Prefix: g.prefix, WasNew: isNew}
	if err := g.history.SaveFeed(ctx, g.topic, record); err != nil {
		g.installation.installer.Logger.Debug("idempotency: can't record the handler's consumer group or queue",
			watermill.LogFields{"subscriber": g.id, "topic": g.topic, "err": err.Error()})
	}
}

// coversAll reports whether the installation protects every handler that the router started with.
func (in *installation) coversAll() bool {
	return !slices.ContainsFunc(in.initialHandlers, func(handler string) bool { return !in.covers(handler) })
}
