package operator

import (
	"bytes"
	"cmp"
	"context"
	_ "embed"
	"errors"
	"html/template"
	"maps"
	"net/http"
	"net/url"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"github.com/watermill-idempotency/idempotency/operator/internal/display"
	"github.com/watermill-idempotency/idempotency/parking"
)

var (
	//go:embed page.html
	pageHTML string
	//go:embed page.css
	pageCSS string
	//go:embed page.js
	pageJS string

	//go:embed parts.html
	partsHTML string

	embedded = newAssets(strings.TrimSpace(partsHTML)+pageHTML, pageCSS, pageJS)

	page                = parsePage(embedded, display.Payload)
	pageWithoutPayloads = parsePage(embedded, func(int, []byte) string { return hidden })
	contentPolicy       = embedded.contentPolicy()
)

// Authorise returns the name of the user who makes a request, and reports whether that user may make changes. The name goes into the
// record of each change. A user for whom ok is false can still read the page.
type Authorise func(r *http.Request) (user string, ok bool)

// Handler returns the operator page. Mount it at any path. The page has no login and shows event IDs, errors and messages, so protect
// it like your other internal pages. It works on a phone, with a keyboard and without JavaScript.
//
// If authorise is nil, the page is read-only. Otherwise, the users whom it accepts can make changes. Only they see contents, which are
// the payloads and metadata of all messages, and the requests and answers of calls. [WithoutPayloads] hides those from everybody, and
// [WithCorrections] lets users edit a parked payload.
//
// # The record of changes
//
// Each change leaves a record for each of its events, which a search for the event ID shows. It has the user, the time and the action,
// and for a parked event its position at the broker. It has no contents, and ends with the retention. If the table idempotency_change is
// missing or closed to the role, the change still works, and its record goes to the log.
//
// A subscriber ID in the overview leads to the page of its handler, which lists these records, newest first.
//
// The page also logs one line for each change; see [WithLogger]. If the change is to the answer of a call, the line contains the old and
// the new answer.
//
// # The overview
//
// The top names the database, and says when the last event was processed. A handler is marked as quiet from 10 minutes until a day after
// its last event. For that, it must have had at least 10 events in 11 of the 15 periods of 5 minutes before that event.
// With JavaScript, the overview refreshes itself every 15 seconds, unless its tab is hidden or somebody types or selects text.
//
// The page lists these problems, 20 of each kind at a time:
//
//   - Parked events. The page adds a warning if parking is full, or if their subscriber has not run for a minute.
//   - Calls to other services that have had no answer for 5 minutes, and so may have been executed.
//   - Events that failed and are not parked. An event leaves this list when it is processed, or when its error expires with the
//     retention. The store keeps 1,000 errors for each subscriber ID, and the page says how many older ones were dropped.
//   - Events whose returned messages have waited for 20 minutes to be published.
//   - Outboxes whose oldest message has waited for 5 minutes. You can discard a message that blocks one. Healthy outboxes are only listed.
//
// Younger calls and messages are left out, because they usually settle without help. Held events are never listed, because they are
// only in the memory of a consumer.
//
// Below the lists, each subscriber has a chart of the events that it processed in the last 14 days. One bar covers 6 hours.
// If a query takes longer than 3 seconds, the page names the missing part and shows the others. So one locked table does not hide
// the rest.
//
// # Pausing a handler
//
// The page of a handler has the buttons Pause and Resume, which instances with [idempotency.WithPause] obey. The overview lists each
// pause, and shows whether events still run or an instance continues regardless. A paused handler is not marked as quiet.
// After an hour, the headline counts the pause as a thing that needs you. Resume first shows who paused the handler, and when.
//
// # Search
//
// A whole event ID shows which subscribers processed the event, when, and which others of its topic have not. For a CloudEvent, that ID
// is its source, a space and its id. To find a call, enter its name and its operation key, as in payment.capture/O-104.
//
// A part of an event ID or operation key, such as O-104, lists all that contain it. No index helps there, so the search reads from the
// newest claim backwards for 3 seconds, and says how far it got.
//
// On a processed event, the button "Process again" deletes the claim, so that the next delivery runs the handler again. Undo what the
// handler wrote before you use it. The event runs after later ones, so use forget --since of [Run] if the order matters.
//
// For the problems in the overview, a part of the event ID, the subscriber ID or the error is enough.
//
// # Events that kill or hang the process
//
// Look up the event ID from the log, and choose Skip. That writes a claim, so deliveries are acked without running the handler. A hanging
// handler holds that claim, so the page waits for up to 50 seconds while you restart its instance. The command waits for 5 minutes.
//
// # Parked events
//
// The page of a parked event shows its error, ordering key, attempts and metadata, and the events that wait behind it. It shows the
// first 16 KiB of the payload, and indents JSON unless it was cut. There are four actions:
//
//   - Retry asks a running instance to pass the event to its handler now. The events behind it follow in order. The page reloads until
//     it can say how the retry ended. A conflict has no such button, because it would fail again.
//   - Retry all does the same for all events of a subscriber, because one cause can produce many different errors. It leaves out
//     events whose handler committed a part of its work, because you must repair those first.
//   - Discard deletes the message after you confirm. The events behind it continue, and redeliveries of the event are skipped.
//   - A second button discards the event together with all that wait behind it. Events that are parked after the question stay.
//
// # Groups
//
// One cause often makes thousands of events fail. So the page groups the events of a subscriber whose errors differ only in IDs and
// numbers. Parked events are in the same group only if they also wait for the same thing: a retry, a service or a person.
// An action on a group changes the events that the page counted, and not those that have failed since.
//
// A group can still have several causes, such as the status codes 401 and 404. Before you discard a group, the page therefore lists
// its errors with their counts. If there are more than 20 different errors, it hides the parts that look like IDs. It then lists the
// 20 most common errors and counts the others.
//
// # Answers of calls
//
// If you find that an uncertain call was executed, you enter its answer as the JSON of the call's result type. A misspelled field would
// stay empty in the handler. So the page shows the answer of another call with the same name, and asks you to confirm if your fields
// differ. You can replace a wrong answer later, but you must then correct what a handler wrote with the old one.
//
// # Behind a proxy
//
// The page refuses changes that come from another site. To recognise its own forms, it needs the host that the browser used. So a proxy
// must pass on the Host header or set X-Forwarded-Host. For nginx, add this line:
//
//	proxy_set_header Host $http_host;
//
// If authorise trusts a header that the proxy sets, make sure that only the proxy can reach the port.
func Handler(store Store, authorise Authorise) http.Handler {
	return &handler{store: store, authorise: authorise, origins: http.NewCrossOriginProtection()}
}

// WithoutPayloads wraps a [Handler] and hides the payloads and metadata of messages from all users. It also hides the requests and
// answers of calls. Use it if they contain personal data. Event IDs, ordering keys, operation keys and errors stay visible.
func WithoutPayloads(page http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		page.ServeHTTP(w, r.WithContext(context.WithValue(r.Context(), withoutPayloads{}, true)))
	})
}

type withoutPayloads struct{}

type handler struct {
	store     Store
	authorise Authorise
	origins   *http.CrossOriginProtection
	// database keeps the name, so that the page still has it during an outage.
	database atomic.Pointer[string]
}

// view is what the template gets.
type view struct {
	MayChange, MayCorrect, HidesPayloads bool
	Title, Database                      string
	Search                               string
	// Notice says what the last request did.
	Notice string
	// Refreshes is set for the overview, unless a refresh would repeat a change or its notice.
	Refreshes bool

	Found   *found
	Status  *status
	Confirm *change
	Message string
	Detail  string

	code           int
	query          url.Values
	isRetryPending bool
}

// Page returns the address of another page of the same lists.
func (v view) Page(number int) string {
	query := maps.Clone(v.query)
	for _, name := range []string{"done", "unverified", "attempts", "since"} {
		query.Del(name)
	}
	query.Set("page", strconv.Itoa(number))
	return "?" + query.Encode()
}

// AwaitsRetry reports whether the page should reload, because the result of the person's retry is about to appear.
func (v view) AwaitsRetry() bool {
	isAbandoned := func(p parking.Stats) bool { return p.Name == v.query.Get("of") && !p.IsServed }
	return v.isRetryPending && !slices.ContainsFunc(v.Status.Parking, isAbandoned)
}

// ServeHTTP implements [http.Handler].
func (h *handler) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	ctx := r.Context()
	v := view{Title: "Idempotency", code: http.StatusOK, query: r.URL.Query()}
	user := ""
	if h.authorise != nil {
		user, v.MayChange = h.authorise(r)
	}
	v.HidesPayloads = !v.MayChange || ctx.Value(withoutPayloads{}) != nil
	v.MayCorrect = !v.HidesPayloads && ctx.Value(withCorrections{}) != nil

	name := v.query.Get("do")
	_, isAction := actions[name]
	switch {
	case !h.isSameOrigin(r):
		v.code, v.Message, v.Detail = http.StatusForbidden, "Nothing was changed.", otherOrigin
	case name == "":
		h.look(ctx, &v)
		v.Refreshes = v.Found == nil && v.Notice == "" && r.Method == http.MethodGet
	case !isAction:
		v.code, v.Message = http.StatusNotFound, "This page does not exist."
	case !v.MayChange:
		v.code, v.Message = http.StatusForbidden, "You may look, but not change anything."
	case name == "correct" && !v.MayCorrect:
		v.code, v.Message, v.Detail = http.StatusForbidden, "This page does not correct events.", noCorrections
	case name == "correct" && r.ParseForm() != nil:
		v.code, v.Message, v.Detail = http.StatusRequestEntityTooLarge, "Nothing was changed.", formTooLarge
	default:
		isDone, err := h.act(r, &v, user)
		// The redirect keeps a reload from repeating the change.
		if isDone {
			w.Header().Set("Location", "?"+v.Confirm.result().Encode())
			w.WriteHeader(http.StatusSeeOther)
			return
		}
		if err != nil {
			v = errorView(err)
		}
	}
	v.Database = h.databaseName(ctx)
	write(w, v)
}

func (h *handler) databaseName(ctx context.Context) string {
	if name := h.database.Load(); name != nil {
		return *name
	}
	name, err := databaseName(ctx, h.store)
	if err == nil {
		h.database.Store(&name)
	}
	return name
}

// act fills in the question before a change, or makes the change.
func (h *handler) act(r *http.Request, v *view, user string) (isDone bool, err error) {
	ctx, name, of, id := r.Context(), v.query.Get("do"), v.query.Get("of"), v.query.Get("id")
	v.Confirm, err = newChange(ctx, h.store, name, of, id, r.PostFormValue("answer"))
	switch {
	case err == nil && v.Confirm.Correction != nil:
		return h.correct(r, v, user)
	case r.Method != http.MethodPost:
		return false, err
	case err == nil:
		err = v.Confirm.run(ctx, h.store, user, r.PostFormValue("seen"), r.PostFormValue("anyway") != "")
	}
	log(ctx, h.store, user, name, of, id, v.Confirm, err)
	switch {
	// The form itself shows what is wrong with the answer.
	case errors.Is(err, errAnswer):
		v.code, v.Confirm.IsRefused = http.StatusUnprocessableEntity, true
		return false, nil
	// The text of errAnswered would reveal a hidden answer.
	case errors.Is(err, errChanged), v.HidesPayloads && errors.Is(err, errAnswered):
		v.code, v.Notice = http.StatusConflict, "This has changed since you looked, so nothing was changed. Check it again."
		v.Confirm, err = newChange(ctx, h.store, name, of, id, r.PostFormValue("answer"))
		return false, err
	}
	return err == nil, err
}

func errorView(err error) view {
	if errors.Is(err, errRefused) {
		return view{Title: "Idempotency", code: http.StatusConflict, Message: "That is not possible.", Detail: err.Error()}
	}
	return view{
		Title: "Idempotency", code: http.StatusInternalServerError,
		Message: "The database did not confirm this.", Detail: err.Error() + ". Look again to see whether something has changed.",
	}
}

// look fills in a page that changes nothing.
func (h *handler) look(ctx context.Context, v *view) {
	// The retry is read first, so that the rest of the page is not older than its result.
	v.Notice, v.isRetryPending = followRetry(ctx, h.store, v.query)
	v.Notice = cmp.Or(v.Notice, pageNotice(v.query))
	number, _ := strconv.Atoi(v.query.Get("page"))
	find := finder{store: h.store, page: min(max(number, 1), maxItems)}
	if !v.HidesPayloads {
		find.payloadBytes = display.MaxPayload
	}
	switch {
	case v.query.Has("event"):
		v.Search = v.query.Get("event")
		v.Found = find.search(ctx, v.Search)
	case v.query.Has("parked"):
		v.Found = find.parked(ctx, v.query.Get("parked"))
	case v.query.Has("outbox"):
		v.Found = find.outbox(ctx, v.query.Get("outbox"), v.query.Get("number"))
	case v.query.Has("changes"):
		v.Found = find.handler(ctx, v.query.Get("changes"))
	case v.query.Has("group"):
		v.Found = find.group(ctx, v.query.Get("of"), v.query.Get("group"))
	default:
		v.Status = readStatus(ctx, h.store, find.page)
		return
	}
	v.Title, v.Status = eventName(v.Found.Text), v.Found.Open
}

// isSameOrigin reports whether the request may change something. Over plain HTTP, browsers only send the Origin, which must match the
// host. If a proxy has replaced the host, it may have kept the old one. A page of another site can set neither header.
func (h *handler) isSameOrigin(r *http.Request) bool {
	if h.origins.Check(r) == nil {
		return true
	}
	// Each proxy may append a host, so the first is the browser's.
	host, _, _ := strings.Cut(r.Header.Get("X-Forwarded-Host"), ",")
	// An empty host would match the origin "null".
	if host == "" {
		return false
	}
	forwarded := r.Clone(r.Context())
	forwarded.Host = host
	return h.origins.Check(forwarded) == nil
}

func write(w http.ResponseWriter, v view) {
	var b bytes.Buffer
	t := page
	if v.HidesPayloads {
		t = pageWithoutPayloads
	}
	if err := t.Execute(&b, v); err != nil {
		http.Error(w, err.Error(), http.StatusInternalServerError)
		return
	}
	w.Header().Set("Content-Type", "text/html; charset=utf-8")
	w.Header().Set("Content-Security-Policy", contentPolicy)
	w.Header().Set("Cache-Control", "no-store")
	w.WriteHeader(v.code)
	_, _ = b.WriteTo(w)
}

// parsePage returns a template that passes all payloads through show.
func parsePage(files assets, show func(limit int, text []byte) string) *template.Template {
	return template.Must(template.New("page").Funcs(template.FuncMap{
		"ago": display.Ago, "amount": display.Amount, "claimCount": claimCount, "chart": display.Chart, "time": display.ExactTime,
		"visible": display.Line, "name": eventName, "summary": display.Summary, "headers": display.Headers, "moreErrors": moreErrors,
		"recordState": recordState, "isDiscarded": parking.IsDiscarded, "conflict": parkedConflict, "whoDidWhat": whoDidWhat, "outcome": outcome, "topic": topicOf,
		"unfinished":  func() string { return unfinished },
		"stuckOutbox": func() string { return stuckOutbox },
		"quietCauses": func() []string { return strings.Split(quietCauses, "\n") },
		"now":         func() string { return display.ExactTime(time.Now()) },
		"payload":     func(text []byte) string { return show(display.MaxPayload, text) },
		"excerpt":     func(text []byte) string { return show(display.MaxLine, text) },
		"lines":       func(text string) string { return display.Lines(display.MaxPayload, text) },
		"plural":      func(n reflect.Value, noun string) string { return display.Plural(n.Int(), noun) },
		"first":       func(n int, list reflect.Value) reflect.Value { return list.Slice(0, min(n, list.Len())) },
		"beyond":      func(n int, list reflect.Value) int64 { return int64(max(list.Len()-n, 0)) },
		"css":         func() template.CSS { return template.CSS(files.css) }, //nolint:gosec // it is embedded
		"script":      func() template.JS { return template.JS(files.js) },    //nolint:gosec // it is embedded
	}).Parse(files.html))
}
