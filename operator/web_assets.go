package operator

import (
	"crypto/sha256"
	_ "embed"
	"encoding/base64"
	"strings"
)

var (
	// pageHTML is the template for every page. It renders whichever parts of a [view] are set.
	//
	//go:embed web_page.html
	pageHTML string

	// partsHTML defines the fragments that pageHTML includes.
	//
	//go:embed web_parts.html
	partsHTML string

	//go:embed web_page.css
	pageCSS string

	//go:embed web_page.js
	pageJS string
)

// The embedded files never change, so they're normalized and hashed once at startup.
var (
	embedded      = newAssets(strings.TrimSpace(partsHTML)+pageHTML, pageCSS, pageJS)
	contentPolicy = embedded.contentPolicy()
)

// assets holds the web UI's template, style sheet and script.
type assets struct {
	html string
	css  string
	js   string
}

// newAssets converts CRLF line endings, which the files may have in a copy made on Windows.
// Browsers do the same before they hash an inline style or script, and block it unless that hash is
// in the content security policy.
func newAssets(html, css, js string) assets {
	toLF := strings.NewReplacer("\r\n", "\n")

	return assets{html: toLF.Replace(html), css: toLF.Replace(css), js: toLF.Replace(js)}
}

// contentPolicy returns a Content-Security-Policy that allows no style or script other than these
// assets.
func (a assets) contentPolicy() string {
	return "default-src 'none'; style-src " + hashSource(a.css) + "; script-src " + hashSource(a.js) +
		"; connect-src 'self'; form-action 'self'; frame-ancestors 'none'; base-uri 'none'"
}

func hashSource(text string) string {
	sum := sha256.Sum256([]byte(text))
	return "'sha256-" + base64.StdEncoding.EncodeToString(sum[:]) + "'"
}
