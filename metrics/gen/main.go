// Command gen generates the Grafana dashboard, the Prometheus rules and the manual's page of
// runbooks. Run it after you change a panel, an alert, a recording rule or alerts.md.tmpl:
//
//	cd metrics && go generate
package main

import (
	"log"
	"os"
	"path/filepath"
)

func main() {
	for path, text := range generate(".") {
		if err := os.WriteFile(path, []byte(text), 0o644); err != nil { //nolint:gosec // the files are public
			log.Fatal(err)
		}
	}
}

// generate returns the contents of each generated file, keyed by path. dir is the directory of
// package metrics.
func generate(dir string) map[string]string {
	return map[string]string{
		filepath.Join(dir, "dashboard.json"):    renderDashboard(),
		filepath.Join(dir, "alerts.yml"):        renderRules(),
		filepath.Join(dir, "../docs/alerts.md"): renderRunbook(),
	}
}
