package main

import "encoding/json"

// Panels are laid out in rows, and sized in the units of Grafana's 24-column grid.
const (
	panelsPerRow = 3
	panelWidth   = 8
	panelHeight  = 8
)

// object is a JSON object.
type object = map[string]any

// renderDashboard returns the contents of dashboard.json.
func renderDashboard() string {
	graphs := make([]object, len(panels))
	for i, p := range panels {
		graphs[i] = grafanaPanel(i, p)
	}

	sourceVariable := object{"name": "source", "type": "datasource", "query": "prometheus", "label": "Prometheus"}
	dashboard := object{
		"uid":           "watermill-idempotency",
		"title":         "Idempotent consumers",
		"tags":          []string{"watermill"},
		"schemaVersion": 39,
		"annotations":   object{},
		"refresh":       "1m",
		"time":          object{"from": "now-6h", "to": "now"},
		"templating":    object{"list": []object{sourceVariable}},
		"panels":        graphs,
	}

	// Marshaling can't fail, since the dashboard contains only maps, slices, strings and integers.
	text, _ := json.MarshalIndent(dashboard, "", "  ")
	return string(text) + "\n"
}

// grafanaPanel returns Grafana's JSON model for the panel at the given position in the dashboard.
func grafanaPanel(index int, p panel) object {
	row := index / panelsPerRow
	column := index % panelsPerRow
	source := object{"type": "prometheus", "uid": "${source}"}

	return object{
		"id":          index + 1,
		"type":        "timeseries",
		"title":       p.title,
		"description": p.description,
		"datasource":  source,
		"gridPos":     object{"x": column * panelWidth, "y": row * panelHeight, "w": panelWidth, "h": panelHeight},
		"targets":     []object{{"refId": "A", "expr": p.query, "datasource": source}},
		"fieldConfig": object{
			"defaults":  object{"unit": p.unit, "min": 0, "custom": object{"fillOpacity": 10}},
			"overrides": []object{},
		},
	}
}
