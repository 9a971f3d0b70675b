package tables_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/tables"
)

func build(t *tables.Tables, statement string, required ...string) (string, error) {
	marks := tables.Placeholders{"bytes": "hex({arg})", "broken": "{unknown}"}
	return tables.Build(t, marks, func(in tables.Filler) string { return in(statement, required...) })
}

func TestMarksLeaveOtherBracesAlone(t *testing.T) {
	t.Parallel()

	text, err := build(&tables.Tables{Schema: `"{bytes}".`, Sharding: &tables.Sharding{}}, "select {bytes a}, '{}' from {schema}t where {onShard t.}b")

	require.NoError(t, err)
	require.Equal(t, `select hex(a), '{}' from "{bytes}".t where t.shard_key = {shardKey} and b`, text)
}

// The tables have no shard key, so a mistake shows without Vitess.
func TestWrongMarksAreErrors(t *testing.T) {
	t.Parallel()
	for statement, want := range map[string]string{
		"where a":                    "missing placeholder {onShard}",
		"where {onShard}{byts a}":    "unknown placeholder {byts a}",
		"where {onShard}{broken}":    "unknown placeholder {unknown}",
		"where {onShard}{bytes {a}}": "unknown placeholder {a}",
	} {
		_, err := build(&tables.Tables{}, statement, "onShard")

		require.ErrorContains(t, err, want)
		require.ErrorContains(t, err, statement)
	}
}
