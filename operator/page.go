package operator

import (
	"bytes"
	"context"
	"crypto/sha256"
	_ "embed"
	"encoding/base64"
	"errors"
	"html/template"
	"log/slog"
	"net/http"
	"net/url"
	"strconv"
	"strings"
)

var (
	//go:embed page.html
	pageHTML string
	//go:embed page.css
	pageCSS string

	page = template.Must(template.New("page").Funcs(template.FuncMap{
		"ago": ago, "amount": amount, "chart": chart, "lines": lines, "plural": plural, "time": exactTime, "visible": visible,
		"css": func() template.CSS { return template.CSS(pageCSS) }, //nolint:gosec // it is embedded
	}).Parse(pageHTML))

	contentPolicy = func() string {
		sum := sha256.Sum256([]byte(pageCSS))
		return "default-src 'none'; style-src 'sha256-" + base64.StdEncoding.EncodeToString(sum[:]) + "'; form-action 'self'; frame-ancestors 'none'; base-uri 'none'"
	}()
)

// Authorise returns who makes a request, and whether they may change something.
type Authorise func(r *http.Request) (user string, ok bool)

// Handler returns the page. Mount it at any path, behind the protection of your other internal pages. If authorise is nil,
// the page changes nothing. Otherwise it logs each change to slog.Default() with the name of the user.
func Handler(store Store, authorise Authorise) http.Handler {
	return &handler{store, authorise, http.NewCrossOriginProtection()}
}

type handler struct {
	store     Store
	authorise Authorise
	origins   *http.CrossOriginProtection
}

// view is what the template gets.
type view struct {
	MayChange bool
	Title     string
	Search    string
	// Notice says what the last request did.
	Notice string

	Found   *found
	Status  *status
	Confirm *change
	Message string
	Detail  string
}

// ServeHTTP implements [http.Handler].
func (h *handler) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	ctx := r.Context()
	v := view{Title: "Idempotency"}
	user := ""
	if h.authorise != nil {
		user, v.MayChange = h.authorise(r)
	}

	code := http.StatusOK
	query := r.URL.Query()
	name, of, id := query.Get("do"), query.Get("of"), query.Get("id")
	_, isAction := actions[name]
	number, _ := strconv.Atoi(query.Get("page"))
	number = min(max(number, 1), maxItems)
	var err error
	switch {
	case !h.isSameOrigin(r):
		code, v.Message, v.Detail = http.StatusForbidden, "Nothing was changed.", otherOrigin
	case name != "" && !isAction:
		code, v.Message = http.StatusNotFound, "This page does not exist."
	case isAction && !v.MayChange:
		code, v.Message = http.StatusForbidden, "You may look, but not change anything."
	case isAction:
		v.Confirm, err = newChange(ctx, h.store, name, of, id, r.PostFormValue("answer"))
		if r.Method != http.MethodPost {
			break
		}
		if err == nil {
			err = v.Confirm.run(ctx, h.store, r.PostFormValue("seen"), r.PostFormValue("anyway") != "")
		}
		log(ctx, user, name, of, id, v.Confirm, err)
		// The redirect keeps a reload from repeating the change.
		if err == nil {
			w.Header().Set("Location", "?"+url.Values{"event": {v.Confirm.text()}, "done": {name}}.Encode())
			w.WriteHeader(http.StatusSeeOther)
			return
		}
		// The form itself shows what is wrong with the answer.
		if errors.Is(err, errAnswer) {
			code, err, v.Confirm.IsRefused = http.StatusUnprocessableEntity, nil, true
		}
		if errors.Is(err, errChanged) {
			code, v.Notice = http.StatusConflict, "This has changed since you looked, so nothing was changed. Check it again."
			v.Confirm, err = newChange(ctx, h.store, name, of, id, r.PostFormValue("answer"))
		}
	case query.Has("event"):
		v.Search = query.Get("event")
		v.Title = visible(v.Search)
		v.Notice = actions[query.Get("done")].done
		v.Found = search(ctx, h.store, v.Search, number)
		v.Status = v.Found.Open
	default:
		v.Status = readStatus(ctx, h.store, number)
	}
	if err != nil {
		v = view{Title: "Idempotency", Message: "The database did not confirm this.", Detail: err.Error() + ". Look again to see whether something has changed."}
		code = http.StatusInternalServerError
		if errors.Is(err, errRefused) {
			code, v.Message, v.Detail = http.StatusConflict, "That is not possible.", err.Error()
		}
	}
	write(w, code, v)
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

func log(ctx context.Context, user, action, of, id string, c *change, err error) {
	level := slog.LevelInfo
	if err != nil {
		level = slog.LevelError
	}
	args := []any{"user", user, "action", action, "of", of, "id", id, "error", err}
	if c != nil && c.NeedsAnswer {
		args = append(args, "answer", c.Answer, "previous_answer", string(c.Call.Answer))
	}
	slog.Log(ctx, level, "idempotency: operator made a change", args...)
}

func write(w http.ResponseWriter, code int, v view) {
	var b bytes.Buffer
	if err := page.Execute(&b, v); err != nil {
		http.Error(w, err.Error(), http.StatusInternalServerError)
		return
	}
	w.Header().Set("Content-Type", "text/html; charset=utf-8")
	w.Header().Set("Content-Security-Policy", contentPolicy)
	w.Header().Set("Cache-Control", "no-store")
	w.WriteHeader(code)
	_, _ = b.WriteTo(w)
}
