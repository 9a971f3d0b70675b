package incidents

import (
	"fmt"
	"path"
	"slices"
)

// newEvent returns a valid event. Its ID begins with the order, which is its ordering key.
func newEvent(order int, name string) event {
	return event{ID: fmt.Sprintf("O-%d/%s", order, name), Zip: []byte(`"10115"`)}
}

func orderOf(id string) string { return path.Dir(id) }

// traffic returns events with uneven ordering keys. Half belong to order 1, a sixth to order 2, and so on. Every seventh is paid.
func traffic(name string, n int) []event {
	events := make([]event, n)
	for i := range events {
		events[i] = newEvent(50/(1+i*17%50), fmt.Sprint(name, "-", i))
		events[i].IsPaid = i%7 == 0
	}
	return events
}

func ids(events []event) (ids []string) {
	for _, e := range events {
		ids = append(ids, e.ID)
	}
	return ids
}

func without(events, others []event) []event {
	left := ids(others)
	return slices.DeleteFunc(slices.Clone(events), func(e event) bool { return slices.Contains(left, e.ID) })
}

func byOrder(ids []string) map[string][]string {
	orders := make(map[string][]string)
	for _, id := range ids {
		orders[orderOf(id)] = append(orders[orderOf(id)], id)
	}
	return orders
}

func paid(events []event) []event {
	return slices.DeleteFunc(slices.Clone(events), func(e event) bool { return !e.IsPaid })
}
