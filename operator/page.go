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

// Authorise identifies the user behind a request and reports whether they can make changes and see payloads. The user's
// name is recorded with each change. Returning false doesn't deny access: the user can still view the rest of the web
// UI.
type Authorise func(r *http.Request) (user string, ok bool)

// Handler returns the web UI, which you can mount at any path. It has no login and shows event IDs and errors to every
// visitor, so put it behind the same authentication as your other internal tools.
//
// Only users accepted by authorise can make changes or see message payloads, metadata, and call requests and responses.
// If authorise is nil, nobody can. Use [WithoutPayloads] to hide that data even from users who can make changes, or
// [WithCorrections] to let them edit parked payloads. Every change is logged and recorded with the user's name.
//
// The UI rejects cross-site changes, so a reverse proxy must forward the Host header or set X-Forwarded-Host. For
// nginx, add:
//
//	proxy_set_header Host $http_host;
//
// If authorise trusts a header set by your proxy, make sure that only the proxy can reach the port, or anyone could
// forge the header.
//
// See the [web UI reference] for what each page shows and what its buttons do.
//
// [web UI reference]: https://github.com/watermill-idempotency/idempotency/blob/main/docs/reference/operator.md#web-ui
func Handler(store Store, authorise Authorise) http.Handler {
	return &handler{store: store, authorise: authorise, origins: http.NewCrossOriginProtection()}
}

// WithoutPayloads wraps a [Handler] to hide message payloads, metadata, and call requests and responses from all users.
// Use it if your messages or calls contain personal data. Event IDs, ordering keys, operation keys and errors remain
// visible.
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
