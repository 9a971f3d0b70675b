// Command gen writes the dashboard, the alerts and their runbooks from the list of panels and alerts.md.tmpl:
//
//	cd metrics && go generate
package main

import (
	"cmp"
	_ "embed"
	"encoding/json"
	"fmt"
	"log"
	"os"
	"path/filepath"
	"regexp"
	"strings"
)

const (
	guide = "../docs/alerts.md"
	page  = "https://github.com/watermill-idempotency/idempotency/blob/main/docs/alerts.md"
)

func main() {
	for name, text := range generate(".") {
		if err := os.WriteFile(name, []byte(text), 0o644); err != nil { //nolint:gosec // others may read it
			log.Fatal(err)
		}
	}
}

// generate returns the files by name. dir is the folder of package metrics.
func generate(dir string) map[string]string {
	return map[string]string{
		filepath.Join(dir, "dashboard.json"): dashboard(),
		filepath.Join(dir, "alerts.yml"):     alerts(),
		filepath.Join(dir, guide):            runbook(),
	}
}

func dashboard() string {
	type object = map[string]any
	source := object{"type": "prometheus", "uid": "${source}"}
	graphs := make([]object, len(panels))
	for i, p := range panels {
		graphs[i] = object{
			"id": i + 1, "type": "timeseries", "title": p.title, "description": p.about, "datasource": source,
			"gridPos":     object{"x": i % 3 * 8, "y": i / 3 * 8, "w": 8, "h": 8},
			"fieldConfig": object{"defaults": object{"unit": p.unit, "min": 0, "custom": object{"fillOpacity": 10}}, "overrides": []object{}},
			"targets":     []object{{"refId": "A", "expr": p.query, "datasource": source}},
		}
	}
	// Marshaling cannot fail for these types.
	text, _ := json.MarshalIndent(object{
		"uid": "watermill-idempotency", "title": "Idempotent consumers", "tags": []string{"watermill"}, "schemaVersion": 39,
		"annotations": object{}, "refresh": "1m", "time": object{"from": "now-6h", "to": "now"},
		"templating": object{"list": []object{{"name": "source", "type": "datasource", "query": "prometheus", "label": "Prometheus"}}},
		"panels":     graphs,
	}, "", "  ")
	return string(text) + "\n"
}

func alerts() string {
	var b strings.Builder
	b.WriteString("# Written by metrics/gen.\ngroups:\n- name: idempotency\n  rules:\n")
	for _, r := range records {
		fmt.Fprintf(&b, "  - record: %s\n    expr: |-\n%s\n", r.name, indent(6, r.query))
	}
	for _, p := range panels {
		if p.alert != "" {
			fmt.Fprintf(&b, `  - alert: %s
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
`, p.alert, indent(6, cmp.Or(p.rule, p.query+" "+p.when)), p.period, p.severity, p.summary, indent(8, p.description()), p.url())
		}
	}
	return b.String()
}

var lines = regexp.MustCompile(`(?m)^.+`)

func indent(n int, text string) string {
	return lines.ReplaceAllString(text, strings.Repeat(" ", n)+"$0")
}

func (p panel) url() string { return page + "#" + strings.ToLower(p.alert) }

var links = regexp.MustCompile(`\[(.+?)\]\(.+?\)`)

// description returns the alert's text for phones and chats, which do not render Markdown.
func (p panel) description() string {
	return links.ReplaceAllString(p.happened+"\n\nAffected: "+p.affected+"\n"+p.list(), `"$1" in the manual`)
}

func (p panel) list() string {
	var b strings.Builder
	for i, step := range p.steps {
		fmt.Fprintf(&b, "\n%d. %s", i+1, step)
	}
	return b.String()
}

// runbookTemplate is the manual's page of alerts. Each alert's section starts with a placeholder such as {IdempotencyQuiet}.
// The text is separate from the descriptions in alerts.yml, so the manual can be reworded without changing the rules that users deploy.
//
//go:embed alerts.md.tmpl
var runbookTemplate string

var severities = map[string]string{"critical": "Critical", "warning": "Warning"}

// runbook replaces each placeholder in the template with the alert's heading and severity.
func runbook() string {
	text := runbookTemplate
	for _, p := range panels {
		if p.alert != "" {
			heading := fmt.Sprintf("## %s\n\n*%s.*", p.alert, severities[p.severity])
			text = strings.Replace(text, "{"+p.alert+"}", heading, 1)
		}
	}
	return text
}
