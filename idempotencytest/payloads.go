package idempotencytest

import (
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
)

// payloads has the sorted values of the published messages, under names such as "topic:orders.items.price" for a nested field.
// JSON is split into its fields, so that a time does not hide the field beside it.
type payloads map[string][]string

func payloadsOf(r *run) payloads {
	all := make(payloads)
	for _, msg := range distinct(r.published) {
		var value any = msg.payload
		if json.Valid([]byte(msg.payload)) {
			decoder := json.NewDecoder(strings.NewReader(msg.payload))
			decoder.UseNumber()
			_ = decoder.Decode(&value)
		}
		all.add("topic:"+msg.topic, value)
	}
	for _, values := range all {
		slices.Sort(values)
	}
	return all
}

// unforwarded returns the messages in outboxes. They count as published, because their forwarder may be late or absent.
func (c content) unforwarded() (messages []published) {
	for name, t := range c {
		if !libraryTable.MatchString(name) || !strings.HasSuffix(name, "outbox") {
			continue
		}
		for _, value := range t.values(max(slices.Index(t.columns, "payload"), slices.Index(t.columns, "envelope"))) {
			var envelope struct {
				Topic   string `json:"destination_topic"`
				UUID    string `json:"uuid"`
				Payload []byte `json:"payload"`
			}
			if json.Unmarshal([]byte(unescape(value)), &envelope) == nil {
				messages = append(messages, published{topic: envelope.Topic, uuid: envelope.UUID, payload: string(envelope.Payload)})
			}
		}
	}
	return messages
}

func (all payloads) add(name string, value any) {
	text := fmt.Sprint(value)
	switch v := value.(type) {
	case map[string]any:
		for field, value := range v {
			all.add(name+"."+field, value)
		}
		name, text = name+".*", fmt.Sprintf("fields %q", slices.Sorted(maps.Keys(v)))
	case []any:
		for _, element := range v {
			all.add(name, element)
		}
		name, text = name+".*", fmt.Sprintf("%d elements", len(v))
	case string:
		text = strconv.Quote(v)
	}
	all[name] = append(all[name], text)
}

// differInPayloads compares the fields of want that are not ignored. Other fields may have random names.
func (ignored names) differInPayloads(want, got *run) (all []difference) {
	a, b := payloadsOf(want), payloadsOf(got)
	for _, name := range slices.Sorted(maps.Keys(a)) {
		if !ignored[name] && !slices.Equal(a[name], b[name]) {
			all = append(all, difference{table: name, lacks: a[name], adds: b[name]})
		}
	}
	return all
}

// learnPayloads ignores fields that differ between two runs with the same disturbance.
func (ignored names) learnPayloads(a, b *run) {
	for _, d := range ignored.differInPayloads(a, b) {
		ignored[d.table] = true
	}
}

// confirmations is how often both runs must repeat a difference. A time in seconds or the order of a protobuf map is often
// the same twice.
const confirmations = 5

// judgePayloads compares the messages of a disturbed run with those of the undisturbed one.
func (p *proof) judgePayloads(r *run) *finding {
	for i := 0; ; i++ {
		rows := p.ignored.differInPayloads(p.baseline, r)
		if len(rows) == 0 {
			return nil
		}
		if i == confirmations {
			return &finding{promise: "after one failure, the published messages differ from those of an undisturbed run", rows: rows, cause: p.cause(r, nil)}
		}
		p.ignored.learnPayloads(p.baseline, p.play(disturbance{}))
		p.ignored.learnPayloads(r, p.play(r.disturbance))
	}
}
