package operator_test

import (
	"bytes"
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"path"
	"path/filepath"
	"strconv"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
	"github.com/watermill-idempotency/idempotency/operator"
	"github.com/watermill-idempotency/idempotency/parking"
	"github.com/watermill-idempotency/idempotency/shards"
)

// newSecretSite has a content of each kind. All match the pattern secret, in text or in base64.
func newSecretSite(t *testing.T) *site {
	t.Helper()
	s := newSite(t)
	s.stick(t, "placed/1", "no rate", "payload")
	s.BlockOutbox(t, "label/1")
	s.Exec(t, `update idempotency_parked set payload = 'secret'; update idempotency_produced_message set payload = 'secret';
		update idempotency_outbox set payload = '{"destination_topic":"labels","payload":"c2VjcmV0"}';
		update idempotency_call set request = '"secret"';
		insert into idempotency_call values ('payment.capture', 'O-2', '1', '"secret"', now(), 1, '', now())`)
	return s
}

const secret = "secret|c2VjcmV0"

func TestOnlyThoseWhoMayChangeSeeContents(t *testing.T) {
	t.Parallel()
	s := newSecretSite(t)
	nobody := func(*http.Request) (string, bool) { return "bob", false }

	for _, query := range []string{
		"?event=placed/1", "?event=order/1", "?event=payment.capture/O-1", "?event=payment.capture/O-2", "?outbox=idempotency_outbox",
		"?do=correct&of=billing&id=1", "?do=executed&of=payment.capture&id=O-1",
	} {
		require.Regexp(t, secret, s.get(t, query), query)
		for _, page := range []http.Handler{operator.Handler(s.Store, nil), operator.Handler(s.Store, nobody), operator.WithoutPayloads(operator.Handler(s.Store, anybody))} {
			require.NotRegexp(t, secret, serve(t, operator.WithCorrections(page), http.MethodGet, query), query)
		}
	}
}

func TestCommandHidesAllContents(t *testing.T) {
	t.Parallel()
	s := newSecretSite(t)
	file := filepath.Join(t.TempDir(), "payload")
	require.NoError(t, os.WriteFile(file, []byte("1"), 0o600))
	run := func(line, input string) string {
		var out logtest.Log
		err := operator.Run(await.Unhurried(t.Context()), operator.WithLogger(s.Store, out.Logger()), strings.Fields(line), strings.NewReader(input), &out)
		return fmt.Sprint(out.With(), err)
	}

	for _, line := range []string{
		"status", "status --json", "event O-1", "event payment.capture/O-2", "event payment.capture/O-1 --json", "event order/1 --json",
		"parked 1", "outbox idempotency_outbox --json", "group --json billing " + parked.GroupOf("no rate"),
		"executed payment.capture O-1 1", "executed payment.capture O-2 1", "correct billing 1 " + file,
	} {
		require.Regexp(t, secret, run(line, ""), line)
		require.NotRegexp(t, secret, run(line+" --no-payloads", ""), line)
	}
	require.NotRegexp(t, secret, run("executed payment.capture O-2 1 --no-payloads", "yes\n"))
}

func TestRepairsNeedTheRightUserAndOrigin(t *testing.T) {
	t.Parallel()
	s := newSecretSite(t)

	for _, query := range []string{"?do=correct&of=billing&id=1", "?do=skip&of=billing&id=placed/2", "?do=discard-outbox&of=idempotency_outbox&id=1"} {
		s.get(t, query)
		for _, header := range []http.Header{{"X-Guest": {"1"}}, {"Sec-Fetch-Site": {"cross-site"}}, {"Origin": {"https://other.example"}}} {
			code, _ := request(t, http.MethodPost, s.URL+query, header)
			require.Equal(t, http.StatusForbidden, code, query)
		}
	}

	plain := operator.Handler(s.Store, anybody)
	require.NotContains(t, serve(t, plain, http.MethodGet, "?parked=1"), "do=correct")
	require.Contains(t, serve(t, plain, http.MethodPost, "?do=correct&of=billing&id=1"), "operator.WithCorrections")
	var changes int
	require.NoError(t, s.Pool.QueryRow(t.Context(), "select count(*) from idempotency_change where action <> 'outbox-failure'").Scan(&changes))
	require.Zero(t, changes)
}

func TestPageDoesNotEditWhatABrowserWouldChange(t *testing.T) {
	t.Parallel()
	s := newQuietSite(t)

	for i, payload := range []string{"\xff", "a\x00", "a\rb", strings.Repeat("a", 1<<20+1)} {
		s.stick(t, strconv.Itoa(i), "no rate", payload)
		body := serve(t, operator.WithCorrections(operator.Handler(s.Store, anybody)), http.MethodGet, fmt.Sprint("?do=correct&of=billing&id=", i+1))
		require.Contains(t, body, fmt.Sprintf("use <code>idempotency correct billing &#43;%d FILE</code>", i+1))
		require.Contains(t, body, "\n</textarea>", "the field for the payload is empty")
	}
}

func TestExportIsComplete(t *testing.T) {
	t.Parallel()
	s := newQuietSite(t)
	msg := message.NewMessage("", []byte("\xff"))
	msg.Metadata.Set("trace", "\xfe")
	for i := range 1001 {
		e := parked.Event{Name: "billing", SubscriberID: "billing", EventID: strconv.Itoa(i), Key: fmt.Sprint("\xfd", i), Message: msg}
		require.NoError(t, s.table().Park(t.Context(), e, parked.Failure{State: parked.Stuck, Error: "no rate"}, parked.Limits{}))
	}
	var entries []struct {
		Parked struct {
			Content        parking.Content
			BinaryKey      []byte
			BinaryMetadata map[string][]byte
		}
	}

	require.NoError(t, json.Unmarshal([]byte(s.run(t, "group", "--json", "billing", parked.GroupOf("no rate"))), &entries))

	require.Len(t, entries, 1001)
	last := entries[1000].Parked
	require.Equal(t, "\xff \xfe \xfd1000", fmt.Sprintf("%s %s %s", last.Content.Payload, last.BinaryMetadata["trace"], last.BinaryKey))
	require.JSONEq(t, "[]", s.run(t, "group", "--json", "billing", ""))

	s.Exec(t, "update idempotency_parked set metadata = 'broken' where id = 2")
	var out bytes.Buffer
	require.ErrorContains(t, operator.Run(t.Context(), s.Store, []string{"group", "--json", "billing", parked.GroupOf("no rate")}, nil, &out), "the export is incomplete")
	require.False(t, json.Valid(out.Bytes()))
}

// writerFunc lets a test act in the middle of an output.
type writerFunc func(text []byte)

func (f writerFunc) Write(text []byte) (int, error) {
	f(text)
	return len(text), nil
}

func TestExportFailsIfItsTableGoesAway(t *testing.T) {
	t.Parallel()
	s := newQuietSite(t)
	s.parkTwin(t, "billing", "first")
	s.parkTwin(t, "billing", "second")
	out := writerFunc(func([]byte) { s.Exec(t, "drop table if exists idempotency_parked cascade") })

	require.ErrorContains(t, operator.Run(await.Unhurried(t.Context()), s.Store, []string{"export", "billing"}, nil, out), "incomplete")
}

func TestExportOfAnUnknownSubscriberFails(t *testing.T) {
	t.Parallel()
	s := newQuietSite(t)
	require.NoError(t, s.table().Maintain(t.Context(), "orders.create-label"))

	for _, subscriber := range []string{"create-label", "Shipping", ""} {
		var out strings.Builder
		require.ErrorContains(t, operator.Run(t.Context(), s.Store, []string{"export", subscriber}, nil, &out), "wasn't found in this database")
		require.JSONEq(t, "[]", out.String())
	}
	require.JSONEq(t, "[]", s.run(t, "export", "orders.create-label"))
	require.JSONEq(t, "[]", s.run(t, "export", "shipping"))
	require.JSONEq(t, "[]", newSite(t).run(t, "export", "shipping"), "without parking")
}

func TestRepairsReachTheirShard(t *testing.T) {
	t.Parallel()
	east, west := newSite(t), newSite(t)
	east.BlockOutbox(t, "label/1")
	west.BlockOutbox(t, "label/2")
	store, err := shards.New(map[string]shards.Shard{"east": east.Store, "west": west.Store}, func(id string) string { return path.Dir(id) })
	require.NoError(t, err)
	run := func(args ...string) string {
		var out strings.Builder
		require.NoError(t, operator.Run(t.Context(), store, args, strings.NewReader("yes\n"), &out))
		return out.String()
	}

	run("skip", "shipping", "west/O-7")
	run("discard-outbox", "west/idempotency_outbox", "1")

	require.Contains(t, run("event", "O-7"), "west/O-7")
	require.Contains(t, west.run(t, "event", "west/O-7"), "skipped the event for shipping")
	require.Contains(t, west.run(t, "event", "label/2"), "discarded the message")
	require.Regexp(t, `(?s)east/idempotency_outbox +1 message.*\nwest/idempotency_outbox +0`, run("status"))
}

func TestGroupIsDismissedOnEveryShard(t *testing.T) {
	t.Parallel()
	sites := map[string]*site{"east": newQuietSite(t), "west": newQuietSite(t)}
	for name, s := range sites {
		s.Exec(t, `insert into idempotency_failure (subscriber_id, event_id, topic, outcome, error)
			select 'billing', id, 'orders', 'failed', 'no rate' from unnest(array['', '`+name+`/1']) id`)
	}
	store, err := shards.New(map[string]shards.Shard{"east": sites["east"].Store, "west": sites["west"].Store}, path.Dir)
	require.NoError(t, err)
	var out strings.Builder

	err = operator.Run(await.Unhurried(t.Context()), store, []string{"dismiss-group", "--yes", "billing", parked.GroupOf("no rate")}, nil, &out)

	require.NoError(t, err)
	require.Contains(t, out.String(), "Dismissed 4 events.")
	for name, s := range sites {
		failed, err := s.Store.Failed(t.Context(), "", 1)
		require.NoError(t, err)
		require.Empty(t, failed)
		require.Contains(t, s.run(t, "event", name+"/1"), "dismissed the failed event")
	}
}
