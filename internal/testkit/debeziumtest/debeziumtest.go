// Package debeziumtest has records that Debezium 3.6.1 sent for PostgreSQL 15 and MySQL 8.4. Only the connectors' names were changed,
// and Debezium's own headers removed. The connectors were killed after the snapshot and after the changes, so they sent both twice.
//
// The files postgresql and mysql have a snapshot of the seats (1, 'Ada') and (2, null), and these changes:
//
//	insert into seat values (3, 'Bo'), (9007199254740993, 'Bo');
//	begin;
//	update seat set guest = 'Cy' where id = 2;
//	update seat set guest = null where id = 2;
//	update seat set guest = 'Cy' where id = 2;
//	commit;
//	update seat set guest = 'Di' where id in (1, 3);
//	update seat set id = 4 where id = 3;
//	delete from seat where id = 4;
//	-- COPY or LOAD DATA of (11, 'Lin') and (12, 'Lin')
//
// The other files have these records:
//   - with-schema: the first change on PostgreSQL, in Kafka Connect's default format.
//   - outbox-postgresql and outbox-mysql: two equal events of the outbox router, and one without a payload.
//   - rare: two truncates of each database, two equal logical messages, and a row of each incremental snapshot, which was sent once.
//   - mysql-compressed: three updates of one row in a compressed transaction, sent once.
//   - other-topics: a heartbeat, the beginning of a transaction and a schema change, sent once.
package debeziumtest

import (
	"bytes"
	"embed"
	"encoding/json"
	"maps"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"
)

// Changes is how many different changes the files postgresql and mysql have. A new primary key counts as two.
const Changes = 12

//go:embed records
var files embed.FS

// Record is a record of Kafka. The value of a tombstone is nil.
type Record struct {
	Key, Value json.RawMessage
	Headers    map[string]string
}

// Read returns the records of a file.
func Read(tb testing.TB, name string) (records []Record) {
	tb.Helper()
	text, err := files.ReadFile("records/" + name + ".jsonl")
	require.NoError(tb, err)
	for line := range bytes.Lines(text) {
		var r Record
		require.NoError(tb, json.Unmarshal(line, &r))
		records = append(records, r)
	}
	return records
}

// Message returns what a subscriber makes of the record.
func (r Record) Message() *message.Message {
	msg := message.NewMessage("", message.Payload(r.Value))
	maps.Copy(msg.Metadata, r.Headers)
	return msg
}
