package incidents

import (
	"context"
	"fmt"
	"net/url"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/testkit/commandtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/manualtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/postgres"
)

const (
	returnLabels = "shipping.create-return-label"

	// These statements stand for releases of a handler. They get the event ID and the subscriber ID.
	insertLabel = "insert into label (event_id, subscriber_id, cents) "
	rightLabel  = insertLabel + "values ($1, $2, 12)"
	wrongLabel  = insertLabel + "values ($1, $2, 1200)"
	twoLabels   = rightLabel + ", ($1, $2, 12)"
)

// TestRecoverySQL runs the recovery guide's SQL on the kinds of tables that the fleet doesn't have.
//
//nolint:paralleltest // Beside the other tests, it would need more connections than the server has.
func TestRecoverySQL(t *testing.T) {
	for name, scenario := range map[string]func(*drill){
		"RowsAreFixedInPlace":         rowsAreFixedInPlace,
		"RequestIsUpdated":            requestIsUpdated,
		"CounterIsReset":              counterIsReset,
		"VariablesAreExported":        variablesAreExported,
		"VariableIsMissing":           variableIsMissing,
		"IncludesAreMissing":          includesAreMissing,
		"ExportIsIncomplete":          exportIsIncomplete,
		"ReturnedMessageIsCounted":    returnedMessageIsCounted,
		"SeveralDownstreamHandlers":   severalDownstreamHandlers,
		"DownstreamHasItsOwnDatabase": downstreamHasItsOwnDatabase,
		"DelayedMessagesAreRemoved":   delayedMessagesAreRemoved,
		"OtherHandlerOnlyUpdates":     otherHandlerOnlyUpdates,
		"OutputHasTheCounts":          outputHasTheCounts,
		"SharedTableStopsTheUndo":     sharedTableStopsTheUndo,
		"SharedTableStopsTheCheck":    sharedTableStopsTheCheck,
		"DownstreamTableIsShared":     downstreamTableIsShared,
		"RestoredRowsAreNotForeign":   restoredRowsAreNotForeign,
		"ConditionMatchesNothing":     conditionMatchesNothing,
		"WrongColumnIsCorrected":      wrongColumnIsCorrected,
		"TableIsAddedTooLate":         tableIsAddedTooLate,
		"DifferencesCancelOut":        differencesCancelOut,
		"FixWritesFewerRows":          fixWritesFewerRows,
		"PolicyHidesRows":             policyHidesRows,
		"CopiesAreLeftOver":           copiesAreLeftOver,
		"HandlerOnlyUpdates":          handlerOnlyUpdates,
		"EventIDIsAUUID":              eventIDIsAUUID,
		"GeneratedColumnsArePutBack":  generatedColumnsArePutBack,
		"ChildTableIsInAnotherSchema": childTableIsInAnotherSchema,
		"CascadeStopsTheUndo":         cascadeStopsTheUndo,
		"OnlyRecentConflictsCount":    onlyRecentConflictsCount,
	} {
		t.Run(name, func(t *testing.T) { scenario(newDrill(t)) })
	}
}

func rowsAreFixedInPlace(d *drill) {
	d.command.Program = commandtest.Build(d.t).Program
	// This label really is expensive, and only its age tells it from the wrong ones.
	d.deliver(labels, wrongLabel, "old")
	d.startIncident()
	d.deliver(labels, wrongLabel, "a", "b", "edited")
	d.deliver(labels, rightLabel, "right")
	require.Contains(d.t, d.runBlock(pauseHandler), "The handler has stopped")

	backUp := d.block("create table label_before_fix")
	require.Contains(d.t, d.succeed(backUp), "SELECT 3\n")
	d.exec("update label set cents = 15 where event_id = 'edited'")
	require.Equal(d.t, "UPDATE 2\n", d.runBlock("update label t set cents"))

	// Repeating the commands harms neither the backup nor the rows.
	d.fail(backUp, "already exists")
	require.Equal(d.t, "UPDATE 0\n", d.runBlock("update label t set cents"))
	require.Equal(d.t, 3, d.count("label_before_fix where cents = 1200"))

	d.runBlock(resumeHandler)
	d.deliver(labels, rightLabel, "a", "b", "new")
	want := []string{"(a,12)", "(b,12)", "(edited,15)", "(new,12)", "(old,1200)", "(right,12)"}
	require.Equal(d.t, want, d.rows("(select event_id, cents from label)"))
}

// requestIsUpdated updates a saved request outside a replay.
func requestIsUpdated(d *drill) {
	type payment struct {
		ID     string
		Amount int
	}
	charges := 0
	call := idempotency.Call[payment, bool]{Name: capture.Name, Do: func(context.Context, string, payment) (bool, error) {
		charges++
		return true, nil
	}}
	idem := must(idempotency.New(d.store, idempotency.WithSubscriberID(labels)))
	pay := func(eventID string, amount int) error {
		handle := idem.Middleware(func(msg *message.Message) ([]*message.Message, error) {
			_, err := call.Once(msg.Context(), "P-1", payment{"P-1", amount})
			return nil, err
		})
		_, err := handle(message.NewMessage(eventID, nil))
		return err
	}
	require.NoError(d.t, pay("a", 1200))
	err := pay("b", 12)
	require.Error(d.t, err)
	d.requireChangedRequest("P-1", err.Error())

	require.Equal(d.t, "UPDATE 1\n", d.succeed(d.block("export CALL_NAME=")+d.block("update-request.sql")))
	require.NoError(d.t, pay("b", 12))
	require.Equal(d.t, 1, charges)
	require.Equal(d.t, 1, d.count("undone.call where request like '%1200%'"))
	d.runUsage("drop table undone.call")
}

func counterIsReset(d *drill) {
	const insert = "with counted as (update customer set labels = labels + 1) " + rightLabel
	d.exec("create table customer as select 1 as id, 5 as labels; alter table label add customer_id int default 1")
	d.deliver(labels, insert, "a", "b")
	d.createSchema()

	d.fail("UNDO_SQL=typo.sql\n"+d.undoBlock(), "typo.sql")
	require.Equal(d.t, 2, d.count("label"))

	for range 2 {
		d.succeed(d.usage("reset-counts.sql") + d.undoBlock())
		require.Equal(d.t, []string{"(1,5)"}, d.rows("customer"))
	}
	d.forget()
	d.deliver(labels, insert, "a", "b")
	require.Equal(d.t, []string{"(1,7)"}, d.rows("customer"))
	d.finish([]string{labels}, "a", "b")
}

func otherHandlerOnlyUpdates(d *drill) {
	d.deliver(labels, wrongLabel, "a")
	d.deliver(history, `update label set "Printed At" = now() where event_id = $1 and subscriber_id <> $2`, "a")
	d.exec("create table line (label_id int references label on delete cascade); insert into line select id from label")
	d.createSchema()
	d.fail(d.undoBlock(), "rows written by "+history)

	// Turning this check off must leave the one for cascades on.
	d.matchLabels("-v check_writer=off")
	d.fail(d.undoBlock(), "rows of line would be deleted without a copy")

	d.exec("drop table line")
	d.undo()
	d.deliver(labels, rightLabel, "a")
	d.finish([]string{labels}, "a")
}

func outputHasTheCounts(d *drill) {
	var events []string
	for i := range 20 {
		events = append(events, fmt.Sprint("O-", i))
	}
	d.deliver(labels, wrongLabel, events...)
	const undone = `
		 table_name | removed
		------------+---------
		 label      |      20
		(1 row)

		 undone
		--------
		     20
		(1 row)`
	require.Equal(d.t, strings.Fields(undone), strings.Fields(d.undo()))

	events = append(events, "new")
	d.deliver(labels, rightLabel, events...)

	const checked = `
		 missing_events
		----------------
		              0
		(1 row)

		 table_name | removed | written | events_that_differ
		------------+---------+---------+--------------------
		 label      |      20 |      20 |                  0
		(1 row)

		The check passed.`
	require.Equal(d.t, strings.Fields(checked), strings.Fields(d.succeed(d.checkBlock())))
	d.finish([]string{labels}, events...)
}

func sharedTableStopsTheUndo(d *drill) {
	d.deliver(labels, wrongLabel, "a", "b")
	d.deliver(returnLabels, rightLabel, "a", "b")
	d.createSchema()

	d.fail(d.undoBlock(), "rows written by "+returnLabels)
	require.Equal(d.t, 4, d.count("label"))

	d.runUsage("t.subscriber_id = c.subscriber_id")
	d.undo()
	d.deliver(labels, rightLabel, "a", "b")
	d.finish([]string{labels, returnLabels}, "a", "b")
}

func sharedTableStopsTheCheck(d *drill) {
	d.deliver(labels, wrongLabel, "a", "b")
	d.deliver(returnLabels, rightLabel, "a", "b")
	// After an update, the undo can't tell who inserted a row.
	d.exec("update label set cents = cents")
	d.undo()
	d.deliver(labels, rightLabel, "a", "b")
	d.requireStop("label | 4 | 2 | 2")

	// A second pass writes as many rows as it removes, which must not hide the loss.
	d.undo()
	d.deliver(labels, rightLabel, "a", "b")
	d.requireStop("row counts differ in label")
	require.Contains(d.t, d.runUsage("show-differences.sql"), returnLabels)

	d.runUsage("put-back-rows.sql")
	require.Contains(d.t, d.runUsage("put-back-rows.sql"), "INSERT 0 0")
	d.finish([]string{labels, returnLabels}, "a", "b")
}

func downstreamTableIsShared(d *drill) {
	const insertParcel = "insert into parcel values ($1, $2)"
	id := labelCreatedID("a")
	d.exec("create table parcel (event_id uuid, subscriber_id text)")
	d.deliver(labels, wrongLabel, "a")
	d.deliver(printLabels, insertParcel, id)
	d.deliver(returnLabels, insertParcel, id)
	want := d.rows("parcel")

	d.createSchema()
	undoDownstream := d.block("undo-downstream.sql")
	d.fail(undoDownstream, "rows written by "+returnLabels)

	d.exec("update parcel set event_id = event_id")
	d.succeed(undoDownstream)
	d.runBlock(deleteTemporary)
	d.undo()
	d.deliver(labels, rightLabel, "a")
	d.deliver(printLabels, insertParcel, id)
	d.requireStop("row counts differ in parcel")

	d.succeed(strings.Replace(d.usage("put-back-rows.sql"), "table=label", "table=parcel", 1))
	require.Equal(d.t, want, d.rows("parcel"))
	d.finish([]string{labels}, "a")
}

// A restore gives the same transaction ID to all rows and claims.
func restoredRowsAreNotForeign(d *drill) {
	d.deliver(labels, wrongLabel, "a")
	d.deliver(history, "select $1::text, $2::text", "a")
	d.backUp()
	d.runBlock(restoreBackup)

	d.undo()
	d.deliver(labels, rightLabel, "a")
	d.finish([]string{labels}, "a")
}

func conditionMatchesNothing(d *drill) {
	d.deliver(labels, wrongLabel, "a", "b")
	d.matchLabels(`-v condition="t.subscriber_id = 'typo'"`)
	d.undo()
	d.deliver(labels, rightLabel, "a", "b")
	d.requireStop("label | 0 | 2 | 2")

	d.matchLabels("")
	d.undo()
	d.deliver(labels, rightLabel, "a", "b")
	d.finish([]string{labels}, "a", "b")
}

func wrongColumnIsCorrected(d *drill) {
	d.deliver(labels, wrongLabel, "a")
	d.matchLabels("-v event_id=t.id")
	require.Regexp(d.t, `label +\| +0\n`, d.succeed(d.undoBlock()))

	d.runUsage("put-back.sql")
	d.matchLabels("")
	d.undo()
	d.deliver(labels, rightLabel, "a")
	d.finish([]string{labels}, "a")
}

func tableIsAddedTooLate(d *drill) {
	d.deliver(labels, wrongLabel, "a")
	d.export("TABLES=none")
	d.undo()
	d.export("TABLES=label")
	d.undo()
	d.deliver(labels, rightLabel, "a")
	d.requireStop("label | 0 | 1 | 1")

	d.undo()
	d.deliver(labels, rightLabel, "a")
	d.finish([]string{labels}, "a")
}

func differencesCancelOut(d *drill) {
	d.deliver(labels, wrongLabel, "a", "b")
	d.undo()
	d.deliver(labels, twoLabels, "a")
	d.deliver(labels, "select $1::text, $2::text", "b")
	d.requireStop("label | 2 | 2 | 2")

	d.undo()
	d.deliver(labels, rightLabel, "a", "b")
	d.finish([]string{labels}, "a", "b")
}

func fixWritesFewerRows(d *drill) {
	d.deliver(labels, twoLabels, "a", "b")
	d.undo()
	d.deliver(labels, rightLabel, "a", "b")
	d.requireStop("label | 4 | 2 | 2")

	d.runUsage("accept-differences.sql")
	d.succeed(d.checkBlock())

	// Neither the accepted difference nor the passed check covers a later loss.
	d.exec("delete from label where event_id = 'a'")
	d.fail(d.dropBlock(), "row counts differ")

	d.undo()
	d.deliver(labels, rightLabel, "a", "b")
	d.requireStop("row counts differ")

	d.runUsage("accept-differences.sql")
	d.finish([]string{labels}, "a", "b")
}

func policyHidesRows(d *drill) {
	const refusal = "query would be affected by row-level security policy"
	role := d.name
	d.exec(fmt.Sprintf(`create table parcel (event_id text);
		alter table parcel enable row level security;
		alter table label enable row level security;
		create role %[1]s;
		grant create on database %[2]s to %[1]s;
		grant all on all tables in schema public to %[1]s`, role, d.name))
	defer d.exec(fmt.Sprintf("drop owned by %[1]s cascade; drop role %[1]s", role))
	d.export("PGOPTIONS=-c role=" + role)
	d.deliver(labels, wrongLabel, "a")

	d.createSchema()
	d.fail(d.block("undo-downstream.sql"), refusal)
	d.fail(d.undoBlock(), refusal)

	d.exec("alter role " + role + " bypassrls")
	d.undo()
	d.deliver(labels, rightLabel, "a")

	d.exec("alter role " + role + " nobypassrls")
	d.requireStop(refusal)

	d.exec("alter role " + role + " bypassrls")
	d.finish([]string{labels}, "a")
}

func copiesAreLeftOver(d *drill) {
	const refusal = "created for another SINCE; see the comment in prepare.sql"
	d.deliver(labels, wrongLabel, "a")
	d.undo()
	d.deliver(labels, rightLabel, "a")
	d.succeed(d.checkBlock())

	// The next recovery skips the undo.
	d.startIncident()
	d.deliver(labels, wrongLabel, "b")
	d.forget()
	d.deliver(labels, rightLabel, "b")
	d.requireStop(refusal)
	d.fail(d.block("prepare.sql"), refusal)
	d.fail(d.undoBlock(), refusal)

	// Copies that have no recorded SINCE are refused too.
	d.exec("drop table undone.this_recovery")
	d.fail(d.block("prepare.sql"), refusal)

	require.Contains(d.t, d.runUsage("select since"), labels)
	d.runUsage("rename to")
	d.undo()
	d.deliver(labels, rightLabel, "b")
	d.runUsage("accept-differences.sql")
	d.finish([]string{labels}, "a", "b")
}

func handlerOnlyUpdates(d *drill) {
	const update = "update label set cents = 12 where event_id = $1 and subscriber_id = $2"
	d.export("TABLES=none")
	d.deliver(labels, wrongLabel, "a")
	d.undo()
	d.requireStop("events are missing")

	d.deliver(labels, update, "a")
	d.succeed(d.checkBlock())

	// The next recovery has the same SINCE and skips the undo, which no row count can show.
	d.createSchema()
	d.forget()
	d.deliver(labels, update, "a")
	d.requireStop("undo.sql undid no event")

	d.undo()
	d.deliver(labels, update, "a")
	d.finish([]string{labels}, "a")
}

func eventIDIsAUUID(d *drill) {
	events := []string{"a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11", "B0EEBC99-9C0B-4EF8-BB6D-6BB9BD380A11", "c0eebc999c0b4ef8bb6d6bb9bd380a11"}
	d.exec("alter table label alter event_id type uuid using event_id::uuid")
	d.deliver(labels, wrongLabel, events...)
	d.undo()
	d.requireStop("label | 3 | 0 | 3")

	d.deliver(labels, rightLabel, events...)
	d.finish([]string{labels}, events...)
}

func generatedColumnsArePutBack(d *drill) {
	d.deliver(labels, wrongLabel, "a", "b")
	want := d.rows("label")
	d.createSchema()
	d.succeed(d.undoBlock())

	d.runUsage("put-back.sql")
	require.Equal(d.t, want, d.rows("label"))

	d.undo()
	d.deliver(labels, rightLabel, "a", "b")
	d.finish([]string{labels}, "a", "b")
}

// The child table is named after a built-in type, which its copies must not be confused with.
func cascadeStopsTheUndo(d *drill) {
	const insert = "with parent as (" + rightLabel + " returning id, event_id) insert into line table parent"
	const refusal = "rows of line would be deleted without a copy"
	d.exec("create table line (label_id int references label on delete cascade, event_id text)")
	d.deliver(labels, insert, "a", "b")
	d.createSchema()

	d.fail(d.undoBlock(), refusal)
	d.export("TABLES=label,line")
	d.fail(d.undoBlock(), refusal)
	require.Equal(d.t, 2, d.count("line"))

	// The same list must work for putting the rows back, where the parents come first.
	d.export("TABLES=line, label")
	d.succeed(d.undoBlock())
	d.runUsage("put-back.sql")
	require.Equal(d.t, 2, d.count("line"))

	d.undo()
	d.deliver(labels, insert, "a", "b")
	require.Equal(d.t, 2, d.count("line"))
	d.finish([]string{labels}, "a", "b")
}

func childTableIsInAnotherSchema(d *drill) {
	const insert = "with parent as (" + rightLabel + " returning id) insert into shipping.item select id from parent"
	d.exec(`create schema shipping;
		create table shipping.item (label_id int references label on delete cascade) partition by list (label_id);
		create table shipping.other_item partition of shipping.item default`)
	d.export("PGOPTIONS=" + manualtest.Find(d.t, "PGOPTIONS='(-c search_path=shipping,.*?)'"))
	d.deliver(labels, insert, "a", "b")

	d.createSchema()
	d.export("TABLES=item,label")
	d.runUsage("table=item")
	d.undo()
	d.deliver(labels, insert, "a")
	d.requireStop("item | 2 | 1 | 1")
	differences := d.succeed(strings.Replace(d.usage("show-differences.sql"), "label", "item", 1))
	require.Regexp(d.t, `b +\| +1 \| +0\n`, differences)

	d.deliver(labels, insert, "b")
	d.finish([]string{labels}, "a", "b")
}

func onlyRecentConflictsCount(d *drill) {
	d.deliver(labels, rightLabel, "old")
	d.parkConflict("old")
	d.startIncident()
	d.deliver(labels, wrongLabel, "a")
	d.undo()
	d.deliver(labels, rightLabel, "a")
	d.succeed(d.checkBlock())

	d.parkConflict("a")
	d.requireStop("conflicts are parked for " + labels)

	// The check must also work for a service that has no table for parking.
	d.exec("alter table idempotency_parked rename to hidden")
	d.finish([]string{labels}, "old", "a")
}

// drill is a recovery without a broker or a running service, which keeps it cheap. It hands events straight to the middleware.
type drill struct {
	*shop
	store *postgres.Store
	since string
}

func newDrill(t *testing.T) *drill {
	t.Helper()
	database := must(url.Parse(pgtest.URL(t)))
	database.Path = pgtest.Database(t, "")

	s := &shop{t: t, name: database.Path, dir: copyScripts(t)}
	s.command = commandtest.Command{}.With("DATABASE_URL=" + database.String())
	s.export(runbookVariables...)
	s.pool = pgtest.Open(t, must(pgxpool.ParseConfig(database.String())))
	s.exec(`create table label (
		id int generated always as identity primary key, event_id text, subscriber_id text, cents int,
		euros numeric generated always as (cents / 100.0) stored, "Printed At" date, dropped int);
		alter table label drop dropped`)

	d := &drill{shop: s, store: must(postgres.Open(t.Context(), s.pool))}
	d.startIncident()
	return d
}

// startIncident sets SINCE to the microsecond, so that it can't include the previous event.
func (d *drill) startIncident() {
	require.NoError(d.t, d.pool.QueryRow(d.t.Context(), "select now()::text").Scan(&d.since))
}

func (d *drill) deliver(subscriberID, statement string, events ...string) {
	idem := must(idempotency.New(d.store, idempotency.WithSubscriberID(subscriberID)))
	handle := idem.Middleware(func(msg *message.Message) ([]*message.Message, error) {
		key, _ := idempotency.KeyFromContext(msg.Context())
		_, err := d.store.DB().Exec(msg.Context(), statement, key.EventID, key.SubscriberID)
		return nil, err
	})

	for _, id := range events {
		msg := message.NewMessage(id, nil)
		msg.Metadata.Set(idempotency.EventIDMetadata, id)
		_, err := handle(msg)
		require.NoError(d.t, err)
	}
}

func (d *drill) parkConflict(eventID string) {
	e := parked.Event{Name: labels, SubscriberID: labels, EventID: eventID, Message: message.NewMessage("", []byte("other"))}
	failure := parked.Failure{State: parked.Stuck, Error: idempotency.ErrConflict.Error(), IsAside: true, DespiteClaim: true}
	require.NoError(d.t, parked.Store(d.store).ParkingTable().Park(d.t.Context(), e, failure, parked.Limits{}))
}

func (d *drill) undoBlock() string { return d.block("undo.sql") }

func (d *drill) checkBlock() string { return d.block("-f check.sql") }

func (d *drill) dropBlock() string { return d.block("finish.sql") }

func (d *drill) createSchema() { d.succeed(d.block("prepare.sql")) }

// matchLabels tells the undo how to find the handler's labels, with the options that match-rows.sql describes.
func (d *drill) matchLabels(options string) {
	d.createSchema()
	d.succeed(`psql "$DATABASE_URL" -f match-rows.sql -v handler="$HANDLER" -v table=label ` + options)
}

// undo removes the rows and the claims, and returns the output of undo.sql.
func (d *drill) undo() string {
	d.createSchema()
	out := d.succeed(d.undoBlock())
	d.forget()
	return out
}

// forget stands in for the CLI, which would wait for a pause.
func (d *drill) forget() {
	d.exec(fmt.Sprintf("delete from idempotency_claim where subscriber_id = '%s' and claimed_at >= '%s'", labels, d.since))
}

// requireStop requires that the check fails with the text, and that the copies survive a reader who carries on.
func (d *drill) requireStop(text string) {
	d.t.Helper()
	d.fail(d.checkBlock(), text)
	d.fail(d.dropBlock(), text)
	require.NotZero(d.t, d.count("undone.claim"))
}

// finish ends the recovery, and compares the labels with those of a control run in which the handlers never had a bug.
func (d *drill) finish(handlers []string, events ...string) {
	d.t.Helper()
	const content = "(select event_id, subscriber_id, cents, euros from label)"
	d.succeed(d.checkBlock())
	d.succeed(d.dropBlock())
	require.Zero(d.t, d.count("pg_namespace where nspname = 'undone'"))
	got := d.rows(content)

	d.exec("delete from label; delete from idempotency_claim")
	for _, subscriberID := range handlers {
		d.deliver(subscriberID, rightLabel, events...)
	}
	require.Equal(d.t, d.rows(content), got)
}

func (d *drill) rows(from string) []string {
	rows := must(d.pool.Query(d.t.Context(), "select t::text from "+from+" t order by 1"))
	return must(pgx.CollectRows(rows, pgx.RowTo[string]))
}

func (d *drill) succeed(block string) string {
	d.t.Helper()
	out, err := d.shell(block, "", "SINCE="+d.since)
	require.NoError(d.t, err, out)
	return out
}

// fail checks that a block fails and prints the text, ignoring psql's padding.
func (d *drill) fail(block, text string) {
	d.t.Helper()
	out, err := d.shell(block, "", "SINCE="+d.since)
	require.Error(d.t, err, out)
	require.Contains(d.t, strings.Join(strings.Fields(out), " "), text)
}
