package operator_test

import (
	"net/http"
	"net/url"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/parking"
)

// A script passes an empty value when one of its variables is unset.
func TestEmptyValuesChangeNothing(t *testing.T) {
	t.Parallel()
	s, errorText := newQuotingSite(t)
	group := parked.GroupOf(errorText)
	rows := func() (all string) {
		require.NoError(t, s.Pool.QueryRow(t.Context(), `select concat_ws(' ', (select count(*) from idempotency_claim),
			(select string_agg(state, ' ') from idempotency_parked), (select count(*) from idempotency_failure),
			(select count(*) from idempotency_outbox))`).Scan(&all))
		return all
	}
	before := rows()

	for _, line := range []string{
		"discard-group billing GROUP --token _", "retry-group billing GROUP --token _", "dismiss-group billing GROUP --token _",
		"discard-parked billing GROUP --token _", "dismiss billing GROUP --token _", "discard-key billing 1 --token _",
		"discard-group billing GROUP --since _", "forget billing final/1 --since _", "forget billing --since _ --final-failures",
		"discard-group billing _", "discard-group _ GROUP", "dismiss-group billing _", "dismiss-group _ GROUP", "dismiss billing _",
		"discard-parked billing _", "discard-parked _ 1", "discard-key billing _", "retry-all _", "run-first billing _", "skip billing _", "skip _ parked/1",
		"forget billing _", "forget _ final/1", "forget _ --since 2020-01-01T00:00:00Z", "forget _ --since 2020-01-01T00:00:00Z --final-failures",
		"purge-calls _ --older-than 30d",
		"discard-outbox idempotency_outbox _", "discard-outbox _ 1", "discard-outbox idempotency_outbox --topic _", "discard-outbox _ --topic labels",
	} {
		args := strings.Fields(strings.ReplaceAll(line, "GROUP", group))
		for i, arg := range args {
			args[i] = strings.TrimPrefix(arg, "_")
		}

		_, err := s.answer(t, "", append(args, "--yes")...)

		require.Error(t, err, line)
		require.Equal(t, before, rows(), line)
	}

	for _, query := range []string{
		"?do=discard-group&of=billing&id=" + group, "?do=discard-parked&of=billing&id=1", "?do=discard-outbox&of=idempotency_outbox&id=1",
	} {
		code, _ := s.post(t, query, url.Values{"seen": {""}})
		require.Equal(t, http.StatusConflict, code, query)
	}

	table, err := parking.TableOf(s.Store)
	require.NoError(t, err)
	_, _ = table.Discard(t.Context())
	_, _ = table.DiscardGroup(t.Context(), "")
	_, _ = table.RetryAll(t.Context(), "")
	_, _ = s.Store.Purge(t.Context(), "", 0)
	require.Equal(t, before, rows())
}
