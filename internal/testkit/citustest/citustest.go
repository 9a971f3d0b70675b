// Package citustest reads the SQL for Citus from the manual, so that tests execute what users copy.
package citustest

import (
	"bytes"
	"os"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// OutboxName is the name of a second outbox, which gets the same statements as the default one.
const OutboxName = "billing"

// Statements returns the statements of the guide, for tables in a quoted schema.
func Statements(tb testing.TB, schema string) string {
	tb.Helper()
	text := strings.ReplaceAll(blocks(tb, "guides/citus.md"), "public.", schema+".")
	onOutbox := strings.Join(regexp.MustCompile(`create trigger .*idempotency_outbox.*\n.*\n`).FindAllString(text, -1), "")
	return text + strings.ReplaceAll(onOutbox, "idempotency_outbox", "idempotency_"+OutboxName+"_outbox")
}

// Role returns statements that create a role with the documented privileges. The schema must be in the search path.
func Role(tb testing.TB, name, schema string) string {
	tb.Helper()
	text := strings.NewReplacer("shipping", name, "public", schema).Replace(blocks(tb, "tables.md"))
	onOutbox := strings.Join(regexp.MustCompile(`grant .* idempotency_outbox.*\n`).FindAllString(text, -1), "")
	return text + strings.ReplaceAll(onOutbox, "_outbox", "_"+OutboxName+"_outbox")
}

// blocks expects the test three folders below the root of the repository.
func blocks(tb testing.TB, page string) string {
	tb.Helper()
	text, err := os.ReadFile("../../../docs/" + page)
	require.NoError(tb, err)
	// The statements from this heading on aren't part of the setup.
	text, _, _ = bytes.Cut(text, []byte("### Rotating login roles"))
	var all []byte
	for _, match := range regexp.MustCompile("(?s)```sql\n(.*?)```").FindAllSubmatch(text, -1) {
		all = append(all, match[1]...)
	}
	require.NotEmpty(tb, all, page)
	return string(all)
}
