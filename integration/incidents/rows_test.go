package incidents

import (
	"context"
	"net/url"
	"path/filepath"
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
	// These statements stand for releases of a handler. They get the event ID and the subscriber ID.
	insertLabel = "insert into label (event_id, subscriber_id, cents) "
	rightLabel  = insertLabel + "values ($1, $2, 12)"
	wrongLabel  = insertLabel + "values ($1, $2, 1200)"
)

// TestRecoverySQL runs the recovery guides' SQL that needs no broker.
//
//nolint:paralleltest // Beside the other tests, it would need more connections than the server has.
func TestRecoverySQL(t *testing.T) {
	for name, scenario := range map[string]func(*drill){
		"RowsAreFixedInPlace": rowsAreFixedInPlace,
		"RequestIsUpdated":    requestIsUpdated,
		"ExportIsIncomplete":  exportIsIncomplete,
	} {
		t.Run(name, func(t *testing.T) { scenario(newDrill(t)) })
	}
}

func rowsAreFixedInPlace(d *drill) {
	d.command.Program = commandtest.Build(d.t).Program
	// This label really is expensive, and only its age tells it from the wrong ones.
	d.deliver(wrongLabel, "old")
	d.startIncident()
	d.deliver(wrongLabel, "a", "b", "edited")
	d.deliver(rightLabel, "right")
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
	d.deliver(rightLabel, "a", "b", "new")
	want := []string{"(a,12)", "(b,12)", "(edited,15)", "(new,12)", "(old,1200)", "(right,12)"}
	require.Equal(d.t, want, d.rows("(select event_id, cents from label)"))
}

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
	require.ErrorContains(d.t, err, strings.TrimSpace(manualtest.Block(d.t, "text", "the operation key was used before")))

	require.Equal(d.t, "UPDATE 1\n", d.succeed(d.block("export CALL_NAME=")+d.block("update-request.sql")))
	require.NoError(d.t, pay("b", 12))
	require.Equal(d.t, 1, charges)
	require.Equal(d.t, 1, d.count("call_before_fix where request like '%1200%'"))
}

func exportIsIncomplete(d *drill) {
	save := "rm -rf saved\n" + d.block("restore-save.sql")
	check := d.block("restore-check.sql")
	d.deliver(rightLabel, "a")

	d.fail(save, "invalid input syntax")
	require.NoFileExists(d.t, filepath.Join(d.dir, "saved", "calls.csv"))

	d.export("SAVE_FROM=2999-01-01")
	d.succeed(save)
	d.fail(check, "claims.csv is empty")

	// A damaged table fails the export, but the other tables are still saved.
	d.export("SAVE_FROM=" + d.since)
	d.exec("drop table idempotency_call")
	d.fail(save, "some files in saved are incomplete")
	require.Equal(d.t, "0\n", d.succeed(check))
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
	s.exec("create table label (id serial primary key, event_id text, subscriber_id text, cents int)")

	d := &drill{shop: s, store: must(postgres.Open(t.Context(), s.pool))}
	d.startIncident()
	return d
}

// startIncident sets SINCE to the microsecond, so that it can't include the previous event.
func (d *drill) startIncident() {
	require.NoError(d.t, d.pool.QueryRow(d.t.Context(), "select now()::text").Scan(&d.since))
}

func (d *drill) deliver(statement string, events ...string) {
	idem := must(idempotency.New(d.store, idempotency.WithSubscriberID(labels)))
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
