package replay_test

import (
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
)

// arguments gives a statement the types of the handler's arguments, whether or not it uses them.
const arguments = "with e (id, customer, cents) as (select $1::text, $2::int, $3::int) "

func TestOtherCodesChangesAreListedBeforeTheyAreDiscarded(t *testing.T) {
	t.Parallel()
	s := newShop(t).incident()
	s.sql("update item set sku = 'crate' where event_id in ('o-01', 'o-05')")
	s.sql("delete from item where event_id = 'o-06'")

	out := s.refuses(whole, "--discard-changes")
	require.Contains(t, out, "1 of the rows in")
	require.Contains(t, out, `"event_id":"o-05","sku":"crate"`)
	require.Contains(t, out, "1 events have no row there")

	_, err := s.run(t.Context(), strings.NewReader("yes\nyes\n"), "--since SINCE"+allTables)
	require.NoError(t, err)
	require.Equal(t, "o-01", s.value("select event_id from item where sku = 'crate'"))
	require.Equal(t, "1", s.value("select count(*) from idempotency_replay_copy where old_row like '%crate%'"))
}

func TestChangeDuringTheQuestionIsntDiscarded(t *testing.T) {
	t.Parallel()
	s := newShop(t).incident()

	answer := readerFunc(func(p []byte) (int, error) {
		s.sql("update item set sku = 'crate' where event_id = 'o-05'")
		return copy(p, "yes\n"), nil
	})
	_, err := s.run(t.Context(), answer, "--since SINCE"+allTables)

	require.ErrorContains(t, err, "changed more rows")
	require.Equal(t, "o-05", s.value("select event_id from item where sku = 'crate'"))
	require.Empty(t, s.pauses())
}

func TestOverwritingOtherCodesChangeNeedsConsent(t *testing.T) {
	t.Parallel()
	s := newShop(t).incident()
	s.sql("update last_order set note = 'call first'")

	out := s.refuses(whole, "--discard-changes")
	require.Contains(t, out, "changes cents from 12 to 4")

	out, err := s.run(t.Context(), strings.NewReader("yes\nyes\n"), "--since SINCE"+allTables)
	require.NoError(t, err)
	require.Equal(t, 1, strings.Count(out, "Overwrite those columns"))
	require.Equal(t, `(0,11,"call first") (1,12,"call first")`, s.table("last_order"))
}

func TestAnotherHandlersWorkIsNeverDiscarded(t *testing.T) {
	t.Parallel()
	s := newShop(t).incident()
	s.asAnotherHandler("update item set sku = 'canceled' where event_id = 'o-05'")

	s.refuses(whole+" --discard-changes", "another handler, shipping.cancel")
}

func TestRestoredDatabaseDoesntHideChanges(t *testing.T) {
	t.Parallel()
	s := newShop(t).incident()
	s.sql(`create table unrelated as select 1; update item set sku = sku; update label set cents = cents; update idempotency_claim set topic = topic;
		insert into idempotency_claim (subscriber_id, event_id, topic) values ('shipping.cancel', 'c', 't')`)

	require.Contains(t, s.refuses(whole, "--discard-changes"), "9 of the rows in")
	s.succeeds(whole + " --discard-changes")
	s.requireRight()
}

func TestReferencesToTheRowsAreRefused(t *testing.T) {
	t.Parallel()
	s := newShop(t).incident()

	for action, want := range map[string]string{
		"on delete cascade":             "would change 1 other rows",
		"on delete set null":            "would change 1 other rows",
		"":                              "other rows refer to",
		"deferrable initially deferred": "other rows refer to",
	} {
		s.sql("drop table if exists complaint; create table complaint (label_id bigint references label " + action + ")")
		s.sql("insert into complaint select max(id) from label")

		s.refuses(whole, want)
		require.Equal(t, "(12)", s.table("complaint"))
	}
}

func TestWritesThatWouldCountTwiceAreRefused(t *testing.T) {
	t.Parallel()

	tests := map[string]struct{ statement, flags, want string }{
		"counter": {createLabel, "--table label --table item --overwrites last_order --overwrites customer", "customer.cents again"},
		"log":     {arguments + "insert into log (event_id) select id from e", "--overwrites log", "log again"},
		"older row": {
			arguments + `, bump as (update log set n = n + 1 where event_id = 'o-00') insert into log select id, 0 from e`,
			"--table log", "log.n again",
		},
		"date": {arguments + "update plan set paid_until = paid_until + 1", "--overwrites plan", "plan.paid_until again"},
		"hidden by an error": {
			arguments + ", l as (insert into label (event_id) select id from e) update plan set paid_until = paid_until + 1",
			"--overwrites plan --undo-sql FORGET", "second run failed",
		},
		"no ID":     {arguments + "insert into log select case when cents < 100 then id end from e", "--table log", "don't have their IDs"},
		"other IDs": {arguments + "insert into log (event_id) select 'x' || id from e", "--table log", "don't have their IDs"},
	}
	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newShop(t)
			s.sql("create table log (event_id text, n int); create table plan as select date '2027-01-01' as paid_until")
			s.statement = test.statement
			log := s.incident().table("log")

			flags := strings.Replace(test.flags, "FORGET", s.file("delete from label using removed_claim r where r.event_id = label.event_id"), 1)
			s.refuses("--since SINCE --yes --discard-changes "+flags, test.want)
			require.Equal(t, log, s.table("log"))
		})
	}
}

func TestLastWritersEventIDIsRefused(t *testing.T) {
	t.Parallel()
	s := newShop(t)
	s.sql("create table total (customer int primary key, event_id text, cents int)")
	s.statement = arguments + `insert into total select customer, id, cents from e
		on conflict (customer) do update set event_id = excluded.event_id, cents = total.cents + excluded.cents`
	before := s.incident().table("total")

	s.refuses("--since SINCE --yes --table total", "lose earlier events' work")

	// With a foreign key, only the events themselves can show it.
	s.sql("create table note (customer int references total)")
	s.stops("--since SINCE --yes --table total", "lose earlier events' work")
	s.succeeds("--put-back")

	s.statement = arguments + "update total t set event_id = id, cents = t.cents + e.cents from e where t.customer = e.customer"
	s.stops("--since SINCE --yes --table total", "inserted no rows")
	s.succeeds("--put-back")
	require.Equal(t, before, s.table("total"))
}

func TestRebuildRefusesAnOverwrittenCounter(t *testing.T) {
	t.Parallel()
	s := newShop(t).incident()

	s.refuses("--rebuild --yes --table label --table item --table last_order --overwrites customer", "customer.cents again")
}

func TestTimeOfTheLastWriteIsNoCounter(t *testing.T) {
	t.Parallel()
	s := newShop(t)
	s.sql("create table seen as select now() as at")
	s.statement = arguments + "update seen set at = clock_timestamp()"

	s.incident().succeeds("--since SINCE --yes --overwrites seen")
}

func TestRowsThatTheEventsDontRewriteAreReported(t *testing.T) {
	t.Parallel()
	s := newShop(t)
	s.sql("create table latest (customer int primary key, version text, cents int)")
	s.statement = arguments + `insert into latest select customer, id, cents from e
		on conflict (customer) do update set version = excluded.version, cents = excluded.cents where latest.version < excluded.version`
	s.incident()

	// The second replay has to remember who wrote the rows before the first.
	for range 2 {
		_, err := s.run(t.Context(), nil, "--since SINCE --yes --overwrites latest")
		require.ErrorContains(t, err, `"version":"o-11"`)
		require.Empty(t, s.pauses())
	}
	s.succeeds("--since SINCE --yes --undo-sql " + s.file("update latest set version = ''"))
}

func TestHarmlessWriteDoesntHideOtherCodesChange(t *testing.T) {
	t.Parallel()
	s := newShop(t)
	s.sql("create table shipment as select 'new' as status")
	s.statement = arguments + "update shipment set status = case when e.customer = 0 then 'labeled' else status end from e"
	s.incident().asAnotherHandler("update shipment set status = 'canceled'")

	s.stops("--since SINCE --yes --overwrites shipment", "--discard-changes")
	require.Equal(t, "(canceled)", s.table("shipment"))
}

func TestUndoSQLNeedsConsentToResetOtherCodesValue(t *testing.T) {
	t.Parallel()
	s := newShop(t).incident()
	s.asAnotherHandler("update last_order set note = 'refunded'; update customer set cents = cents - 1")
	const flags = "--since SINCE --yes --table label --table item --undo-sql "

	s.refuses(flags+s.file(resetCustomers+"; update last_order set note = null"), "refunded")
	s.succeeds(flags + s.file(resetCustomers+"; update last_order set cents = 0"))
	require.Equal(t, "(0,35) (1,41)", s.table("customer"))
}

func TestHandlersOlderRowsArentOtherCodes(t *testing.T) {
	t.Parallel()
	s := newShop(t)
	s.receive(3)
	s.since = s.now()
	s.statement = strings.Replace(createLabel, "do update set cents = $3::int)", "do nothing)", 1)
	s.receive(3)

	s.statement = createLabel
	s.succeeds(whole)
	s.requireRight()
}

func TestDeleteTriggersWritesAreRefused(t *testing.T) {
	t.Parallel()
	s := newShop(t).incident()
	s.sql(`create table void_request (event_id text);
		create function void() returns trigger language plpgsql as $$ begin insert into void_request values (old.event_id); return null; end $$;
		create trigger void after delete on label for each row execute function void()`)

	s.refuses(whole, "would change 9 other rows")
}

func TestTableThatALaterEventWritesCanBeAdded(t *testing.T) {
	t.Parallel()
	s := newShop(t).incident()
	s.sql("create table log (at timestamptz)")
	s.before = func(msg *message.Message) error {
		if msg.UUID != "o-07" {
			return nil
		}
		return s.exec(msg.Context(), "insert into log values (now())")
	}

	s.stops(whole, ".log")
	s.stops("--overwrites log", "--unchecked")
	s.succeeds("--unchecked log")

	s.requireRight()
	require.Equal(t, "1", s.value("select count(*) from log"))
}

func TestUnusualTables(t *testing.T) {
	t.Parallel()
	s := newShop(t)
	s.sql(`create table "Odd{p}'name'" (event_id varchar(8), subscriber_id text, customer int, cents int, doubled int generated always as (cents * 2) stored,
			data json, ratio float8, at timestamptz default now(), tags text[] default '[0:1]={a,NULL}') partition by list (customer);
		create table even (tags text[], at timestamptz, ratio float8, data json, doubled int generated always as (cents * 2) stored,
			cents int, customer int, subscriber_id text, event_id varchar(8));
		alter table "Odd{p}'name'" attach partition even for values in (0);
		create table odd partition of "Odd{p}'name'" default;
		create view unusual as select * from "Odd{p}'name'"`)
	s.statement = arguments + `insert into unusual (event_id, subscriber_id, customer, cents, data, ratio)
		select id, 'shipping.label', customer, cents, 'null', 0.1 / 3 from e, generate_series(1, 2)`
	s.incident()
	s.sql(`insert into unusual (event_id, subscriber_id, customer, cents) values ('o-05', 'shipping.other', 0, 1000)`)
	before := s.table("unusual")
	const line = `--since SINCE --yes --table "Odd{p}'name'"`

	s.stopAt("o-07", line)
	s.succeeds("--put-back")
	require.Equal(t, before, s.table("unusual"))

	s.succeeds(line)
	require.Equal(t, "(25,1156)", s.table("(select count(*), sum(cents) from unusual)"))
}

func TestPutBackRestoresRowsAndClaimsExactly(t *testing.T) {
	t.Parallel()

	for name, line := range map[string]string{
		"since":   whole,
		"rebuild": rebuild,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newShop(t).incident()
			rows, claims := s.exactRows(), s.claims()

			s.stopAt("o-07", line)
			s.succeeds(line + " --put-back")

			require.Equal(t, rows, s.exactRows())
			require.Equal(t, claims, s.claims())

			s.succeeds(line)
			s.requireRight()
		})
	}
}

func TestTablesThatTriggersMaintain(t *testing.T) {
	t.Parallel()
	s := newShop(t)
	s.sql(`create table revenue as select 0 as cents;
		create function add_up() returns trigger language plpgsql as $$ begin
			update revenue set cents = cents + coalesce(new.cents, 0) - coalesce(old.cents, 0); return null; end $$;
		create trigger add_up after insert or delete on label for each row execute function add_up()`)
	wrong := s.incident().table("revenue")

	s.refuses(whole, "revenue")
	s.stopAt("o-07", whole+" --unchecked revenue")
	s.succeeds("--put-back")
	require.Equal(t, wrong, s.table("revenue"))

	s.succeeds(whole + " --unchecked revenue")
	require.Equal(t, "(78)", s.table("revenue"))
}

func TestPutBackKeepsOtherCodesChanges(t *testing.T) {
	t.Parallel()
	s := newShop(t).incident()
	rows := s.exactRows()
	s.stopAt("o-05", whole)
	s.sql("update last_order set note = 'call first'")
	s.stopAt("o-07", "--discard-changes")

	s.refuses("--put-back", "other code has changed rows")

	s.sql("create table complaint (label_id bigint references label on delete cascade); insert into complaint select max(id) from label")
	s.refuses("--put-back --discard-changes", "refer to rows that the replay wrote")

	s.sql("delete from complaint")
	s.succeeds("--put-back --discard-changes")
	require.Equal(t, rows, s.exactRows())
}

func TestUndoSQLRemovesRowsWithoutEventIDs(t *testing.T) {
	t.Parallel()
	s := newShop(t).incident()
	s.sql("alter table item drop constraint item_label_id_fkey, add foreign key (label_id) references label")
	s.sql("alter table label drop constraint label_event_id_key")

	undo := "\ufeff-- It's \\ saved on Windows. {schema}\r\n" + resetCustomers + `;
		delete from item where label_id in (select id from label join removed_claim using (event_id));`
	s.succeeds("--since SINCE --yes --table label --overwrites last_order --undo-sql " + s.file(undo))
	s.requireRight()
}

func TestRebuild(t *testing.T) {
	t.Parallel()
	s := newShop(t).incident()
	want := s.archive

	s.sql(`delete from idempotency_claim where event_id < 'o-02';
		insert into idempotency_failure (subscriber_id, event_id, topic, outcome, error) values ('shipping.label', 'dead', 'orders', 'failed', '')`)
	s.cli("skip " + handler + " skipped")
	s.archive = append([]*message.Message{newOrder("dead", order{}), newOrder("skipped", order{}), newOrder("", order{})}, want...)

	s.stopAt("o-07", rebuild)
	s.refuses("--put-back", "can only be finished")
	s.succeeds(rebuild)

	out := s.succeeds(rebuild)
	require.Contains(t, out, "Leave out 1 records")
	s.archive = want
	s.requireRight()
}

// While another session drops a schema, a query can find a table whose schema is already gone. The test
// makes that moment last by deleting only the schema's row from the catalog.
func TestReplayBesideASchemaThatIsBeingDropped(t *testing.T) {
	t.Parallel()
	config := pgtest.Config(t, 4)
	config.ConnConfig.Database = pgtest.Database(t, "")
	s := &shop{t: t, statement: createLabel}
	s.connect(config)
	s.sql(schema)
	s.sql("create schema tenant; create table tenant.label (id int); delete from pg_namespace where nspname = 'tenant'")
	s.incident()

	s.succeeds(whole)

	s.requireRight()
}
