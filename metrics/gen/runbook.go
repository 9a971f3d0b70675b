package main

import (
	_ "embed"
	"fmt"
	"strings"
)

const runbookPageURL = "https://github.com/watermill-idempotency/idempotency/blob/main/docs/alerts.md"

// runbookTemplate is the manual's page of alerts. Each alert's section starts with a placeholder
// such as {IdempotencyQuiet}. The text is separate from the descriptions in alerts.yml, so the
// manual can be reworded without changing the rules that users deploy.
//
//go:embed alerts.md.tmpl
var runbookTemplate string

var severityTitles = map[string]string{severityCritical: "Critical", severityWarning: "Warning"}

// renderRunbook returns the contents of docs/alerts.md. It replaces each placeholder in the
// template with the alert's heading and severity.
func renderRunbook() string {
	text := runbookTemplate
	for _, p := range panels {
		if p.alert == nil {
			continue
		}

		heading := fmt.Sprintf("## %s\n\n*%s.*", p.alert.name, severityTitles[p.alert.severity])
		text = strings.Replace(text, "{"+p.alert.name+"}", heading, 1)
	}
	return text
}

// runbookURL returns the link to the alert's section in the manual.
func (a *alert) runbookURL() string {
	return runbookPageURL + "#" + strings.ToLower(a.name)
}
