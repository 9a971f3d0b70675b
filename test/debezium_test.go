package idempotency_test

import (
	"bytes"
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/debeziumtest"
)

// debezium is a middleware with WithDebezium.
type debezium struct{ *bundle }

func setupDebezium(t *testing.T, opts ...idempotency.Option) debezium {
	t.Helper()
	return debezium{setup(t, append(opts, subscriber, idempotency.WithDebezium())...)}
}

func (d debezium) deliver(msg *message.Message) error {
	_, err := d.Middleware.Middleware(createLabel)(msg)
	return err
}

// recorded returns the payload of a record.
func recorded(tb testing.TB, file string, line int) string {
	tb.Helper()
	return string(debeziumtest.Read(tb, file)[line-1].Value)
}

// edited replaces a text that must be there.
func edited(t *testing.T, payload, from, to string) string {
	t.Helper()
	require.Contains(t, payload, from)
	return strings.Replace(payload, from, to, 1)
}

func TestDebeziumProcessesEachChangeOnce(t *testing.T) {
	t.Parallel()
	// Both snapshots of two rows are processed.
	const withSnapshots = debeziumtest.Changes + 4
	for file, want := range map[string]struct{ processed, duplicates int }{
		"postgresql":        {withSnapshots, debeziumtest.Changes},
		"mysql":             {withSnapshots, debeziumtest.Changes},
		"with-schema":       {1, 1},
		"outbox-postgresql": {3, 3},
		"outbox-mysql":      {3, 3},
		"rare":              {8, 6},
		// The guide names this limit. The third update equals the first, and nothing in its position differs.
		"mysql-compressed": {2, 1},
	} {
		inBubble(t, file, func(t *testing.T) {
			d := setupDebezium(t)
			replay := func() {
				for _, record := range debeziumtest.Read(t, file) {
					require.NoError(t, d.deliver(record.Message()))
				}
			}

			replay()
			require.Len(t, d.store.Effects(), want.processed)
			require.Len(t, d.observed(), want.processed+want.duplicates, "a tombstone has no result")

			replay()
			require.Len(t, d.store.Effects(), want.processed, "Kafka's redeliveries are duplicates")
			require.Empty(t, d.logs.All())
		})
	}
}

// The claims of running services have these IDs.
func TestDebeziumIDsStayTheSame(t *testing.T) {
	t.Parallel()
	for _, test := range []struct {
		file string
		line int
		want string
	}{
		{"postgresql", 1, "cinema/postgres.public.seat/1798289845490584910/r/15faf00415aa895e8fcf2067"},
		{"postgresql", 5, "cinema/postgres.public.seat/22236016/c/f68a1c23dc6d1a54b7133ae4"},
		{"with-schema", 1, "cinema/postgres.public.seat/22236016/c/f68a1c23dc6d1a54b7133ae4"},
		{"mysql", 11, "cinema/shop.seat/1:binlog.000001:3430:1/u/178d3f2809e25f9bd90d5de8"},
		{"rare", 1, "cinema/shop.seat/1:binlog.000001:7509:0/t/7ea75ff448681742071b0f3c"},
		{"rare", 9, "cinema/postgres/22238088/m/2d41a0f0a0f1bee730fa1ab1"},
		{"outbox-mysql", 1, "m-1"},
	} {
		d := setupDebezium(t)

		require.NoError(t, d.deliver(debeziumtest.Read(t, test.file)[test.line-1].Message()))

		require.Equal(t, test.want, d.observed()[0].Key.EventID)
	}
}

func TestDebeziumKeepsChangesApart(t *testing.T) {
	t.Parallel()
	postgres, mysql, snapshot := recorded(t, "postgresql", 6), recorded(t, "mysql", 6), recorded(t, "mysql", 1)
	longName := edited(t, postgres, `"table":"seat"`, `"table":"`+strings.Repeat("𝄞", 2000)+`1"`)
	for name, test := range map[string]struct{ payload, from, to string }{
		"number beyond float64": {postgres, `"id":9007199254740993`, `"id":9007199254740992`},
		"LSN beyond float64":    {edited(t, postgres, `"lsn":22236152`, `"lsn":9007199254740993`), `"lsn":9007199254740993`, `"lsn":9007199254740992`},
		"connector":             {postgres, `"name":"cinema"`, `"name":"theatre"`},
		"database":              {mysql, `"db":"shop"`, `"db":"bar"`},
		"schema":                {postgres, `"schema":"public"`, `"schema":"old"`},
		"dot in a name":         {edited(t, postgres, `"public"`, `"a.b"`), `"a.b","table":"seat"`, `"a","table":"b.seat"`},
		"end of a long name":    {longName, `𝄞1`, `𝄞2`},
		"operation":             {postgres, `"op":"c"`, `"op":"u"`},
		"old row":               {postgres, `"before":null`, `"before":{"id":1}`},
		"server":                {mysql, `"server_id":1`, `"server_id":2`},
		"file":                  {mysql, `binlog.000001`, `binlog.000002`},
		"equal row":             {mysql, `"row":1`, `"row":2`},
		"equal snapshot row":    {snapshot, `"ts_ns":1798289847854045346`, `"ts_ns":1798289847854045347`},
		"snapshot before 2.6":   {edited(t, snapshot, `,"ts_ns":1798289847854045346`, ""), `"ts_ms":1798289847854`, `"ts_ms":1798289847855`},
	} {
		d := setupDebezium(t)

		require.NoError(t, d.deliver(withMetadata(test.payload)), name)
		require.NoError(t, d.deliver(withMetadata(edited(t, test.payload, test.from, test.to))), name)

		require.Len(t, d.store.Effects(), 2, name)
	}
}

func TestDebeziumComparesOnlyOutboxEvents(t *testing.T) {
	t.Parallel()
	d := setupDebezium(t, idempotency.WithIgnoredFields("sent_at"))
	require.NoError(t, d.deliver(withMetadata(`{"op":"book","source":"web","sent_at":1}`, "id", "m-1")))
	require.NoError(t, d.deliver(withMetadata(`{"op":"book","source":"web","sent_at":2}`, "id", "m-1")))
	require.ErrorIs(t, d.deliver(withMetadata(`{"op":"pay","source":"web","sent_at":1}`, "id", "m-1")), idempotency.ErrConflict)

	d = setupDebezium(t, idempotency.WithFingerprint(func(*message.Message) ([]byte, error) { return nil, errPaper }))
	require.NoError(t, d.deliver(withMetadata(recorded(t, "mysql", 5))))
}

func TestDebeziumOutboxEventMayLookLikeAChange(t *testing.T) {
	t.Parallel()
	d, change := setupDebezium(t), recorded(t, "mysql", 5)

	require.NoError(t, d.deliver(withMetadata(change, "id", "m-1")))
	require.NoError(t, d.deliver(withMetadata(change, "id", "m-2")))

	require.Len(t, d.store.Effects(), 2)
}

func TestDebeziumAcksOnlyItsOwnEmptyRecords(t *testing.T) {
	t.Parallel()
	empty := func(uuid string, metadata message.Metadata) *message.Message {
		msg := message.NewMessage(uuid, nil)
		msg.Metadata = metadata
		return msg
	}
	d := setupDebezium(t)

	require.NoError(t, d.deliver(empty("", message.Metadata{})))
	require.NoError(t, d.deliver(empty("made by the unmarshaler", message.Metadata{"__debezium.context.connectorName": "mysql"})))
	for _, other := range []*message.Message{empty("1", message.Metadata{}), empty("", message.Metadata{"event_id": "1"}), empty("", message.Metadata{"ce_id": "1"})} {
		require.ErrorIs(t, d.deliver(other), idempotency.ErrMissingKey)
	}
	require.Empty(t, d.store.Effects())
}

func TestDebeziumRefusesOtherRecords(t *testing.T) {
	t.Parallel()
	const notAChange = "remove transforms such as ExtractNewRecordState, and don't subscribe to heartbeat, transaction or schema topics"
	postgres := recorded(t, "postgresql", 5)
	for name, test := range map[string]struct {
		msg  *message.Message
		want string
	}{
		"heartbeat":        {withMetadata(recorded(t, "other-topics", 1)), notAChange},
		"transaction":      {withMetadata(recorded(t, "other-topics", 2)), notAChange},
		"schema change":    {withMetadata(recorded(t, "other-topics", 3)), notAChange},
		"flattened":        {withMetadata(`{"id":3,"guest":"Bo"}`), notAChange},
		"flattened delete": {withMetadata(`null`), notAChange},
		"Avro":             {withMetadata("\x00\x00\x00\x00\x07\x02"), "set the connector's value.converter"},
		"CloudEvent":       {withMetadata(`{"specversion":"1.0","source":"/debezium/mysql/cinema","data":{"after":{"id":3}}}`), "set the connector's value.converter"},
		"too deep": {
			withMetadata(`{"op":"c","source":{"connector":"postgresql","name":"n","lsn":1},"after":` + strings.Repeat("[", 10000) + strings.Repeat("]", 10000) + "}"),
			"exceeds the maximum nesting depth of 10000",
		},
		"other connector": {
			withMetadata(`{"op":"c","after":"{}","source":{"connector":"mongodb","name":"cinema","table":7}}`), `connector "mongodb"; use WithKey`,
		},
		"no LSN":           {withMetadata(edited(t, postgres, `"lsn":22236016`, `"lsn":null`)), "is missing its position"},
		"rounded LSN":      {withMetadata(edited(t, postgres, `"lsn":22236016`, `"lsn":2.2236e7`)), "is missing its position"},
		"no row number":    {withMetadata(edited(t, recorded(t, "mysql", 5), `"row":0,`, "")), "is missing its position"},
		"unreadable":       {withMetadata("", "idempotency_unreadable", "too large"), "cannot decode the message"},
		"unreadable Kafka": {withMetadata("", "kafka_unreadable", "no schema"), "cannot decode the message"},
	} {
		err := setupDebezium(t).deliver(test.msg)

		require.ErrorIs(t, err, idempotency.ErrMissingKey, name)
		require.ErrorContains(t, err, test.want, name)
	}
}

func TestDebeziumNamesMissingFields(t *testing.T) {
	t.Parallel()
	const insert = `"op":"c","after":{"id":1}`
	for _, test := range []struct{ fields, want string }{
		{insert, `is missing "source.connector", "source.name";`},
		{insert + `,"source":"web"`, `is missing "source.connector", "source.name";`},
		{`"op":"d","before":{"id":1},"source":null`, `is missing "source.connector", "source.name";`},
		{`"op":"t","source":{"table":"seat"}`, `is missing "source.connector", "source.name";`},
		{insert + `,"source":{"name":"cinema","lsn":7}`, `is missing "source.connector";`},
		{insert + `,"source":{"connector":"postgresql","name":7,"lsn":7}`, `is missing "source.name";`},
		{insert + `,"source":{"connector":"postgresql"}`, `is missing "source.name" and is missing its position ("source.lsn");`},
		{insert + `,"source":{"connector":"cassandra"}`, `is missing "source.name" and comes from connector "cassandra";`},
		{insert + `,"source":{"connector":"mysql","name":"cinema","pos":4,"row":0}`, `position ("source.server_id", "source.file");`},
		{insert + `,"source":{"connector":"mysql","name":"cinema","server_id":1,"file":"log.1"}`, `position ("source.pos", "source.row");`},
		{`"op":"r","source":{"connector":"mysql","name":"cinema"}`, `position ("ts_ms");`},
		{`"id":1,"op":"c","source":"web"`, "ExtractNewRecordState"},
	} {
		for _, payload := range []string{"{" + test.fields + "}", `{"schema":{},"payload":{` + test.fields + "}}"} {
			err := setupDebezium(t).deliver(withMetadata(payload))

			require.ErrorIs(t, err, idempotency.ErrMissingKey, payload)
			require.ErrorContains(t, err, test.want, payload)
		}
	}
}

func TestDebeziumAndOtherOptions(t *testing.T) {
	t.Parallel()

	t.Run("RefusesWithKey", func(t *testing.T) {
		t.Parallel()
		_, err := idempotency.New(idempotencytest.NewMemStore(), idempotency.WithSubscriberPrefix(""), idempotency.WithDebezium(), idempotency.WithKey(idempotency.UUIDKey))
		require.ErrorContains(t, err, "WithDebezium and WithKey both set the event ID")
	})

	t.Run("DoesNotWarnAboutTheDefaultKey", func(t *testing.T) {
		t.Parallel()
		d := setupDebezium(t)
		require.NoError(t, d.deliver(withMetadata("{}", "id", "m-1", "eventId", "7")))
		require.Empty(t, d.logs.All())
	})

	inBubble(t, "HorizonReadsTheTimeOfTheChange", func(t *testing.T) {
		d := setupDebezium(t, idempotency.WithReplayHorizon(time.Hour, idempotency.EventTime))
		wait(time.Until(time.UnixMilli(1798289914000).Add(time.Hour)))
		require.NoError(t, d.deliver(withMetadata(recorded(t, "mysql", 5))))

		wait(time.Millisecond)
		require.ErrorIs(t, d.deliver(withMetadata(recorded(t, "mysql", 6))), idempotency.ErrTooOld)
	})
}

// A payload is refused or gets an ID that its redelivery finds, and only an empty one is skipped.
func FuzzDebezium(f *testing.F) {
	for _, file := range []string{"postgresql", "mysql", "with-schema", "rare", "other-topics"} {
		f.Add([]byte(recorded(f, file, 1)))
	}
	f.Add([]byte(recorded(f, "mysql", 7)))
	f.Fuzz(func(t *testing.T, payload []byte) {
		d := setupDebezium(t)

		err := d.deliver(withMetadata(string(payload)))
		if err != nil {
			require.True(t, errors.Is(err, idempotency.ErrMissingKey) || bytes.Contains(payload, []byte(`\u0000`)), err)
			return
		}
		require.NoError(t, d.deliver(withMetadata(string(payload))))
		require.Len(t, d.store.Effects(), min(len(payload), 1))
	})
}

func TestChangeWithoutTheOptionNamesIt(t *testing.T) {
	t.Parallel()

	_, err := setup(t, subscriber).Middleware.Middleware(createLabel)(debeziumtest.Read(t, "postgresql")[0].Message())

	require.ErrorIs(t, err, idempotency.ErrMissingKey)
	require.ErrorContains(t, err, "use WithDebezium")
}
