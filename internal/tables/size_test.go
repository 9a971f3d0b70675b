package tables_test

import (
	"runtime"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/tables"
)

func TestBind(t *testing.T) {
	t.Parallel()
	got := tables.Bind(`$10 $1 $1,$2 $3 $4 $5 $6 '$.a' $11 $`,
		"$2", []byte("it's"), nil, tables.KeyList{{"a", "\n"}, {"", "b"}}, tables.RowList{{1, "a"}, {true}}, tables.BoundSQL("$1"), 7, 8, 9, 10)

	require.Equal(t, `10 _binary'$2' _binary'$2',x'69742773' null `+
		`select _binary'a',x'0a' union all select _binary'',_binary'b' (1,_binary'a'),(true) $1 '$.a' $11 $`, got)
}

func TestBindAllocatesOnlyTheStatement(t *testing.T) { //nolint:paralleltest // It counts the allocations of the whole process.
	payload := make([]byte, 1<<20)
	var before, after runtime.MemStats

	runtime.ReadMemStats(&before)
	statement := tables.Bind(`insert into t values ($1, $2), $3`, payload, 1, tables.RowList{{payload, "a"}})
	runtime.ReadMemStats(&after)

	require.InEpsilon(t, len(statement), after.TotalAlloc-before.TotalAlloc, 0.1)
}

func TestEscapesDoNotBloatStoredMetadata(t *testing.T) {
	t.Parallel()
	for _, char := range []string{"<", "\x00", `"`, "\x00abc"} {
		msg := message.NewMessage("1", []byte("payload"))
		msg.Metadata = message.Metadata{"large": strings.Repeat(char, 1000/len(char)), "small": "<a>"}

		stored := tables.EncodeMetadata(msg)
		restored := message.NewMessage("1", []byte("payload"))
		require.NoError(t, tables.DecodeMetadata(stored, restored))

		require.Less(t, len(stored), 1500)
		require.Contains(t, string(stored), `"small":`)
		require.Equal(t, msg.Metadata, restored.Metadata)
	}
}
