package incidents

import (
	"strings"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
)

const (
	parcelTable = "create table parcel (event_id uuid, subscriber_id text, cents int)"
	rightParcel = "insert into parcel values ($1, $2, 12)"
	wrongParcel = "insert into parcel values ($1, $2, 1200)"
)

// labelCreatedID returns the ID of the message that the replayed handler publishes for an event.
func labelCreatedID(eventID string) string {
	return idempotency.ShortKey(labels + "\x00" + eventID + "\x00label-created")
}

// One downstream handler increments a counter, and the other inserts parcels.
func severalDownstreamHandlers(d *drill) {
	const increment = "update tally set n = n + 1, last_event = $1, last_handler = $2"
	a, b := labelCreatedID("a"), labelCreatedID("b")
	d.exec(parcelTable)
	d.exec("create table tally (n int, last_event text, last_handler text); insert into tally values (0)")
	d.deliver(labels, wrongLabel, "a", "b")
	d.deliver(history, increment, a, b, "unrelated")
	d.deliver(printLabels, wrongParcel, a)
	d.createSchema()

	undo, admit := d.block("undo-downstream.sql"), d.block(deleteTemporary)
	d.export("DOWNSTREAM="+history, "DOWNSTREAM_TABLES=none",
		"DOWNSTREAM_UNDO_SQL="+d.writeFile("reset.sql", "update tally set n = n - (select count(*) from chosen);"))
	for range 2 {
		d.succeed(undo)
		require.Equal(d.t, 1, d.count("tally where n = 1"))
	}
	d.succeed(admit)

	// The step's variables must replace all of the previous handler's, or its counter would be reset again.
	variables := d.block("export DOWNSTREAM_TABLES=")
	d.succeed(variables + undo)
	d.deliver(printLabels, wrongParcel, b)
	d.succeed(variables + admit)

	d.undo()
	d.deliver(labels, rightLabel, "a", "b")
	d.deliver(printLabels, rightParcel, a, b)
	d.requireStop("events are missing")

	d.deliver(history, increment, a, b, "unrelated")
	require.Equal(d.t, 1, d.count("tally where n = 3"))
	require.Equal(d.t, []string{"(12)", "(12)"}, d.rows("(select cents from parcel)"))

	// Message b is tracked because the counting handler had processed it, so its first parcel looks like an extra row.
	d.requireStop("parcel | 1 | 2 | 1")
	d.succeed(strings.Replace(d.usage("accept-differences.sql"), "table=label", "table=parcel", 1))
	d.finish([]string{labels}, "a", "b")
}

func downstreamHasItsOwnDatabase(d *drill) {
	a, b := labelCreatedID("a"), labelCreatedID("b")
	downstream := newDrill(d.t)
	downstream.dir, downstream.since = d.dir, d.since
	downstream.exec(parcelTable)
	d.deliver(labels, wrongLabel, "a", "b")
	downstream.deliver(printLabels, wrongParcel, a)

	list, undo, _ := strings.Cut(d.block("undo-downstream.sql"), "&&")
	d.createSchema()
	d.succeed(list)
	downstream.createSchema()
	downstream.succeed(undo)
	downstream.deliver(printLabels, wrongParcel, b)
	downstream.runBlock(deleteTemporary)
	downstream.succeed(d.usage("needs_undo = false"))

	d.undo()
	d.deliver(labels, rightLabel, "a", "b")
	d.finish([]string{labels}, "a", "b")

	downstream.export("HANDLER=" + printLabels)
	downstream.requireStop("events are missing")
	downstream.deliver(printLabels, rightParcel, a, b)
	downstream.succeed(downstream.dropBlock())
	require.Equal(d.t, []string{"(12)", "(12)"}, downstream.rows("(select cents from parcel)"))
}
