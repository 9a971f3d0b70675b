package main

import (
	"fmt"
	"regexp"
	"strings"
)

const rulesHeader = `# Written by metrics/gen.
groups:
- name: idempotency
  rules:
`

var (
	markdownLink = regexp.MustCompile(`\[(.+?)\]\(.+?\)`)
	nonEmptyLine = regexp.MustCompile(`(?m)^.+`)
)

// renderRules returns the contents of alerts.yml. The recording rules come first, so that
// Prometheus evaluates them before the alerts that use them.
func renderRules() string {
	var b strings.Builder
	b.WriteString(rulesHeader)

	for _, rule := range recordingRules {
		writeRecordingRule(&b, rule)
	}
	for _, p := range panels {
		if p.alert != nil {
			writeAlertingRule(&b, p.alert, p.query)
		}
	}
	return b.String()
}

func writeRecordingRule(b *strings.Builder, rule recordingRule) {
	fmt.Fprintf(b, "  - record: %s\n", rule.name)
	writeBlock(b, "    ", "expr", rule.query)
}

func writeAlertingRule(b *strings.Builder, a *alert, panelQuery string) {
	fmt.Fprintf(b, "  - alert: %s\n", a.name)
	writeBlock(b, "    ", "expr", a.expression(panelQuery))
	fmt.Fprintf(b, "    for: %s\n", a.pendingFor)

	fmt.Fprintln(b, "    labels:")
	fmt.Fprintf(b, "      severity: %s\n", a.severity)

	fmt.Fprintln(b, "    annotations:")
	fmt.Fprintf(b, "      summary: %q\n", a.summary)
	writeBlock(b, "      ", "description", a.description())
	fmt.Fprintf(b, "      runbook_url: %s\n", a.runbookURL())
}

// writeBlock writes a YAML key with a multiline value, which is indented one level more than the
// key.
func writeBlock(b *strings.Builder, indent, key, value string) {
	fmt.Fprintf(b, "%s%s: |-\n", indent, key)
	fmt.Fprintln(b, nonEmptyLine.ReplaceAllString(value, indent+"  $0"))
}

// expression returns the alert's complete PromQL expression.
func (a *alert) expression(panelQuery string) string {
	if a.expr != "" {
		return a.expr
	}
	return panelQuery + " " + a.condition
}

// description returns the body of the alert's notification. Links are replaced with their titles,
// because pagers and chat apps don't render Markdown.
func (a *alert) description() string {
	var b strings.Builder
	fmt.Fprintf(&b, "%s\n\nAffected: %s\n", a.problem, a.impact)
	for i, step := range a.steps {
		fmt.Fprintf(&b, "\n%d. %s", i+1, step)
	}

	return markdownLink.ReplaceAllString(b.String(), `"$1" in the manual`)
}
