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

const recordingRuleFormat = `  - record: %s
    expr: |-
%s
`

const alertingRuleFormat = `  - alert: %s
    expr: |-
%s
    for: %s
    labels:
      severity: %s
    annotations:
      summary: %q
      description: |-
%s
      runbook_url: %s
`

// These are the numbers of spaces by which the multiline values in the formats above are indented.
const (
	exprIndent        = 6
	descriptionIndent = 8
)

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
		fmt.Fprintf(&b, recordingRuleFormat, rule.name, indent(exprIndent, rule.query))
	}
	for _, p := range panels {
		if p.alert != nil {
			b.WriteString(p.alert.renderRule(p.query))
		}
	}
	return b.String()
}

func (a *alert) renderRule(panelQuery string) string {
	expr := a.expr
	if expr == "" {
		expr = panelQuery + " " + a.condition
	}

	return fmt.Sprintf(alertingRuleFormat,
		a.name,
		indent(exprIndent, expr),
		a.pendingFor,
		a.severity,
		a.summary,
		indent(descriptionIndent, a.description()),
		a.runbookURL(),
	)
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

func indent(spaces int, text string) string {
	return nonEmptyLine.ReplaceAllString(text, strings.Repeat(" ", spaces)+"$0")
}
