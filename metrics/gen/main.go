// Command gen writes the dashboard, the alerts and their documentation from one list:
//
//	cd metrics && go generate
package main

import (
	"encoding/json"
	"fmt"
	"log"
	"os"
	"path/filepath"
	"regexp"
	"strings"
)

const (
	guide = "../docs/guides/operate.md"
	page  = "https://github.com/watermill-idempotency/idempotency/blob/main/docs/guides/operate.md"
)

func main() {
	files, err := generate(".")
	if err != nil {
		log.Fatal(err)
	}
	for name, text := range files {
		if err := os.WriteFile(name, []byte(text), 0o644); err != nil { //nolint:gosec // others may read it
			log.Fatal(err)
		}
	}
}

// generate returns the files by name. dir is the folder of package metrics.
func generate(dir string) (map[string]string, error) {
	old, err := os.ReadFile(filepath.Join(dir, guide)) //nolint:gosec // both are constants
	if err != nil {
		return nil, err
	}
	before, rest, isFound := strings.Cut(string(old), "<!-- alerts -->\n")
	_, after, isClosed := strings.Cut(rest, "<!-- end of alerts -->\n")
	if !isFound || !isClosed {
		return nil, fmt.Errorf("%s has no place for the alerts", guide)
	}
	return map[string]string{
		filepath.Join(dir, "dashboard.json"): dashboard(),
		filepath.Join(dir, "alerts.yml"):     alerts(),
		filepath.Join(dir, guide):            before + "<!-- alerts -->\n" + runbook() + "<!-- end of alerts -->\n" + after,
	}, nil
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
`, p.alert, indent(6, p.query+" "+p.when), p.period, p.severity, p.summary, indent(8, p.description()), p.url())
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

// description is the guide's text for phones and chats, which do not render Markdown.
func (p panel) description() string {
	return links.ReplaceAllString(p.happened+"\n\nAffected: "+p.affected+"\n"+p.list(), "$1")
}

func (p panel) list() string {
	var b strings.Builder
	for i, step := range p.steps {
		fmt.Fprintf(&b, "\n%d. %s", i+1, step)
	}
	return b.String()
}

// runbook returns the alerts as Markdown.
func runbook() string {
	var b strings.Builder
	b.WriteString(`
Each alert names the service and, if it is known, the subscriber and the topic. It has one of two severities:

- ` + "`critical`" + `: events or messages wait for somebody. Act now.
- ` + "`warning`" + `: it can wait until the morning.
`)
	for _, p := range panels {
		if p.alert != "" {
			fmt.Fprintf(&b, "\n### %s\n\nSeverity: `%s`. %s\n\n**Affected:** %s\n%s\n", p.alert, p.severity, p.happened, p.affected, p.list())
		}
	}
	return b.String() + "\n"
}
