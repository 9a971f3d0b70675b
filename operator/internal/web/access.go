package web

import (
	"net/http"
	"strings"
)

const otherOriginText = "The request was rejected because it appears to come from another site. " +
	"If you're using a reverse proxy, configure it to forward the Host header. " +
	"For nginx, add: proxy_set_header Host $http_host;"

// These context keys are set by [operator.WithoutPayloads] and [operator.WithCorrections], and read by
// [webUI.identify]. The settings can't be passed directly, because the wrappers accept any
// [http.Handler], and other middleware may sit between them and the web UI.
type (
	WithoutPayloadsKey struct{}
	WithCorrectionsKey struct{}
)

// visitor is the user behind a request.
type visitor struct {
	permissions

	name string
}

// permissions says what a visitor may do and see, beyond the read-only pages that are open to
// everyone.
type permissions struct {
	MayChange     bool
	MayCorrect    bool
	HidesPayloads bool
}

func (ui *webUI) identify(r *http.Request) visitor {
	ctx := r.Context()

	var v visitor
	if ui.authorise != nil {
		v.name, v.MayChange = ui.authorise(r)
	}

	v.HidesPayloads = !v.MayChange || ctx.Value(WithoutPayloadsKey{}) != nil
	v.MayCorrect = !v.HidesPayloads && ctx.Value(WithCorrectionsKey{}) != nil
	return v
}

// isSameOrigin guards against cross-site request forgery. Safe methods such as GET always pass.
//
// Over plain HTTP, browsers send only the Origin header, which then has to match the host. A
// reverse proxy may have replaced the host, so X-Forwarded-Host is accepted too. That's safe
// because a page on another site can set neither header.
func (ui *webUI) isSameOrigin(r *http.Request) bool {
	if ui.origins.Check(r) == nil {
		return true
	}

	// Each proxy may append a host, so the first one is the host that the browser used.
	host, _, _ := strings.Cut(r.Header.Get("X-Forwarded-Host"), ",")
	if host == "" {
		// An empty host would match the origin "null".
		return false
	}

	forwarded := r.Clone(r.Context())
	forwarded.Host = host
	return ui.origins.Check(forwarded) == nil
}
