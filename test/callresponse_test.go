package idempotency_test

import (
	"cmp"
	"context"
	"encoding/json"
	"encoding/xml"
	"errors"
	"fmt"
	"math"
	"math/big"
	"net"
	"net/http"
	"net/netip"
	"net/url"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/google/uuid"
	"github.com/jackc/pgx/v5/pgtype"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/sdktest"
)

// ask delivers an event whose call has this response, and returns the response that the handler got.
func ask[Res any](s *shop, eventID string, response Res) (got Res, err error) {
	call := idempotency.Call[string, Res]{Name: "capture", Repeat: time.Hour, Do: func(_ context.Context, key, _ string) (Res, error) {
		s.charges = append(s.charges, key)
		return response, nil
	}}
	_, err = s.Middleware.Middleware(func(msg *message.Message) (_ []*message.Message, err error) {
		if got, err = call.Once(msg.Context(), "P-1", ""); err != nil {
			return nil, err
		}
		return nil, record(msg.Context(), "booked")
	})(order(eventID))
	return got, err
}

type (
	outcome     struct{ Declined bool }
	sameOutcome struct{ Declined bool }

	// roundedAmount loses its cents.
	roundedAmount float64

	// forgetful has methods for JSON that miss a field.
	forgetful struct {
		Charge string
		reason string
	}

	// guarded has methods for JSON that use names of their own.
	guarded struct {
		Note     string
		Amount   int
		declined bool
	}

	// renaming gives its part's field another name in JSON.
	renaming struct{ Part struct{ Note, Charge string } }

	talkative struct{}

	// status has a default for a response that lacks it.
	status string
)

func (a roundedAmount) MarshalJSON() ([]byte, error) { return json.Marshal(int(a)) }

func (f *forgetful) UnmarshalJSON([]byte) error { f.Charge = "ch_1"; return nil }

func (g guarded) MarshalJSON() ([]byte, error) {
	return json.Marshal(map[string]any{"cents": g.Amount, "no": g.declined})
}

func (g *guarded) UnmarshalJSON(text []byte) error {
	var wire struct {
		Cents int
		No    bool
	}
	err := json.Unmarshal(text, &wire)
	g.Amount, g.declined = wire.Cents, wire.No
	return err
}

func (r renaming) MarshalJSON() ([]byte, error) {
	return json.Marshal(map[string]map[string]string{"Part": {"id": r.Part.Charge}})
}

func (r *renaming) UnmarshalJSON(text []byte) error {
	var wire map[string]map[string]string
	err := json.Unmarshal(text, &wire)
	r.Part.Charge = wire["Part"]["id"]
	return err
}

func (s *status) UnmarshalText(text []byte) error {
	*s = status(cmp.Or(string(text), "unknown"))
	return nil
}

func (talkative) MarshalJSON() ([]byte, error) { panic("secret") }

func refusesType[Res any](t *testing.T, want string) {
	t.Helper()
	call := idempotency.Call[string, Res]{Name: "capture", Do: func(context.Context, string, string) (res Res, _ error) { return res, nil }}

	_, err := call.Once(t.Context(), "P-1", "")

	require.ErrorIs(t, err, idempotency.ErrSetup)
	require.ErrorContains(t, err, want)
}

func TestResponseTypeThatLosesDataIsRefusedBeforeTheCall(t *testing.T) {
	t.Parallel()
	type mixed struct {
		Charge   string
		declined bool //nolint:unused // Its declaration is the mistake.
	}

	refusesType[mixed](t, "$.declined is unexported")
	refusesType[*struct{ Items []map[string]mixed }](t, "$.Items[*][*].declined is unexported")
	refusesType[struct{ raw []byte }](t, "$.raw is unexported")
	refusesType[struct{ Total sdktest.Money }](t, "$.Total.cents is unexported")
	refusesType[sdktest.Receipt](t, "$.declined is unexported")
	refusesType[struct{ Err error }](t, "$.Err is an interface")
	refusesType[struct{ Next func() }](t, "$.Next is a func")
	refusesType[struct {
		Charge   string
		Declined bool `json:"-"`
	}](t, `$.Declined is tagged json:"-"`)
	refusesType[struct {
		outcome
		sameOutcome
	}](t, "$.Declined has the same JSON name")
	refusesType[struct {
		outcome
		Reason string `json:"Declined"`
	}](t, "$.Declined has the same JSON name")
}

func stopsAt[Res any](t *testing.T, want string, response Res) {
	t.Helper()
	inBubble(t, want, func(t *testing.T) {
		s := openShop(t)

		for _, eventID := range []string{"1", "1", "2"} {
			_, err := ask(s, eventID, response)
			require.ErrorContains(t, err, want)
			require.NotContains(t, fmt.Sprint(err, s.logs.All()), "secret")
			wait(time.Minute)
		}

		require.Len(t, s.charges, 1)
		require.Empty(t, s.store.Effects())
		saved, err := s.store.LookupCall(t.Context(), theCall)
		require.NoError(t, err)
		require.False(t, json.Valid(saved.Answer), "no release can mistake it for a response")
	})
}

func TestResponseThatLosesDataStopsItsEvent(t *testing.T) {
	t.Parallel()

	stopsAt(t, "preserve $.Detail", struct{ Detail any }{outcome{true}})
	stopsAt(t, "preserve $[*]", map[string]any{"secret": int64(1<<53 + 1)})
	stopsAt(t, "preserve $.Status", struct{ Status any }{status("declined")})
	stopsAt(t, "preserve $.Number", struct{ Number any }{json.Number("9007199254740993")})
	stopsAt(t, "preserve $[1]", []roundedAmount{1, 2.5})
	stopsAt(t, "preserve $.reason", &forgetful{"ch_1", "secret"})
	stopsAt(t, "preserve $.Receipt.declined", sdktest.Order{Receipt: sdktest.Decline()})
	stopsAt(t, "preserve $.Expanded", sdktest.Charge{Expanded: "secret"})
	stopsAt(t, "preserve $.Lines", struct{ Lines any }{map[status]int{"declined": 1}})
	stopsAt(t, "can't be encoded", math.NaN())
	stopsAt(t, "encoded as JSON", talkative{})
	stopsAt(t, "preserve $.Declined", struct { // The time's MarshalJSON is promoted.
		time.Time
		Declined bool
	}{Declined: true})
}

// survives returns the response that the handler got, both after the call and for a later event.
func survives[Res any](t *testing.T, response Res) Res {
	t.Helper()
	s := openShop(t, idempotency.WithRetries(0))

	first, err := ask(s, "1", response)
	require.NoError(t, err)
	later, err := ask(s, "2", response)
	require.NoError(t, err)

	require.Equal(t, []string{"booked", "booked"}, s.store.Effects())
	require.Equal(t, first, later)
	return later
}

func TestResponseSurvives(t *testing.T) {
	t.Parallel()
	type node struct {
		*sync.Mutex
		Children []node
		Count    int   `json:",string"`
		Empty    []int `json:",omitempty"`
		Raw      json.RawMessage
		Link     url.URL
		At       *time.Time
	}
	now := time.Now().In(time.FixedZone("Oslo", 3600))
	latin1 := "M\xfcller \"\\\x00<"

	require.True(t, now.Equal(survives(t, now)))
	require.Equal(t, 2, survives(t, node{Children: []node{{Count: 2, Empty: []int{}, Raw: []byte(`{ "a": "<" }`), At: &now}}}).Children[0].Count)
	require.Equal(t, "7", survives(t, &struct{ N big.Int }{*big.NewInt(7)}).N.String())
	require.Equal(t, []int64{7}, []int64{survives(t, struct{ N *big.Int }{big.NewInt(7)}).N.Int64()})
	require.Equal(t, "1.5", survives(t, sdktest.NewDecimal(150, 100)).String())
	require.Equal(t, guarded{Amount: 5, declined: true}, survives(t, guarded{Amount: 5, declined: true}))
	require.Equal(t, map[string][]string{"a": {latin1}}, survives(t, map[string][]string{"a": {latin1}}))
	require.Equal(t, map[string]string{"a": latin1}, survives(t, map[string]string{"a": latin1}))
	require.Equal(t, map[string]any{"n": 5.0, "l": []any{"a", 1.0}, "m": map[string]any{"a": "b"}},
		survives(t, map[string]any{"n": 5, "l": []any{"a", 1}, "m": map[string]string{"a": "b"}}))
	require.Equal(t, "ch_1", survives(t, sdktest.NewCharge()).ID)
	require.Equal(t, "ch_1", survives(t, struct {
		Charge  sdktest.Charge
		rawBody []byte
		header  http.Header
	}{*sdktest.NewCharge(), []byte("{}"), http.Header{"A": nil}}).Charge.ID)

	localMeanTime := time.FixedZone("New York", -17762)
	require.True(t, survives(t, struct{ RefundedAt time.Time }{time.Time{}.In(localMeanTime)}).RefundedAt.IsZero())
	require.Equal(t, "stolen_card", survives(t, struct{ Decline *sdktest.Error }{sdktest.NewError("stolen_card")}).Decline.Code)
	require.Equal(t, map[string]any{"fee": 10.5, "limit": 1000.0, "lines": map[string]any{"1": "tea"}},
		survives(t, map[string]any{"fee": json.Number("10.50"), "limit": json.Number("1e3"), "lines": map[int]string{1: "tea"}}))

	survives(t, pgtype.Int8{Int64: 5})
	survives(t, struct {
		XMLName xml.Name `json:"-"`
		Charge  string
	}{xml.Name{Local: "receipt"}, "ch_1"})
	survives(t, struct{ N big.Int }{*big.NewInt(7)})
	survives(t, big.NewFloat(0.1))
	survives(t, struct {
		ID     string
		Fee    json.Number
		Status status
	}{ID: "ch_1"})
	survives(t, pgtype.Numeric{Int: big.NewInt(100), Valid: true})
	survives(t, pgtype.Date{Time: now, Valid: true})
	survives(t, map[time.Time]int{now: 1})
	survives(t, map[string]any{
		"at": now, "id": uuid.New(), "fee": json.Number("100"), "took": time.Second,
		"bytes": []byte("a"), "raw": json.RawMessage(`{"a": [1]}`),
	})
	survives(t, net.IP{192, 0, 2, 1})
	survives(t, netip.MustParseAddr("192.0.2.1"))
	survives(t, renaming{struct{ Note, Charge string }{Charge: "ch_1"}})
	survives(t, struct{}{})
	survives[*receipt](t, nil)
}

func TestSavedResponseOfAnotherShape(t *testing.T) {
	t.Parallel()
	type current struct {
		Charge  string
		Refused bool
		Note    string `json:",omitempty"`
		Parts   []struct{ Refused bool }
		At      time.Time `json:",omitzero"`
	}

	for saved, want := range map[string]string{
		`{"Charge":"secret","Declined":true,"Parts":null}`:                    "unknown field $.Declined and lacks Refused",
		`{"Charge":"a","Refused":true,"Parts":null,"Remark":"secret"}`:        "unknown field $.Remark and lacks Note",
		`{"Charge":"a","Refused":true,"Parts":[{"secret@example.com":true}]}`: "unknown field $.Parts[0].* and lacks Refused",
		`{"At":"secret"}`:                  "$.At doesn't fit",
		`{"Parts":[{"Refused":"secret"}]}`: "$.Parts[0].Refused doesn't fit",
		`"secret"`:                         "$ doesn't fit",

		`{"charge":"a field was added"}`:                                     "",
		`{"Charge":"a field was removed","Refused":true,"Parts":[],"Fee":5}`: "",
		`{"Charge":"an empty field was renamed","Declined":false}`:           "",
	} {
		inBubble(t, strconv.Quote(saved), func(t *testing.T) {
			s := openShop(t)
			_, err := s.store.EndCall(t.Context(), idempotency.CallIntent{CallID: theCall, Request: []byte(`""`)}, []byte(saved))
			require.NoError(t, err)

			got, err := ask(s, "1", current{})

			if want != "" {
				require.ErrorContains(t, err, want)
				require.NotContains(t, fmt.Sprint(err, s.logs.All()), "secret")
				require.Empty(t, s.store.Effects())

				_, err = s.store.AnswerCall(t.Context(), theCall, []byte(`{"Charge":"by hand"}`))
				require.NoError(t, err)
				got, err = ask(s, "1", current{})
			}
			require.NoError(t, err)
			require.NotEmpty(t, got.Charge)
			require.Empty(t, s.charges)
		})
	}
}

// A callback that cancels the order would ignore the charge.
func TestUnusableResponseIsNoFinalFailure(t *testing.T) {
	t.Parallel()
	s := openShop(t)
	call := idempotency.Call[string, float64]{Name: "capture", Do: func(context.Context, string, string) (float64, error) { return math.NaN(), nil }}
	_, err := s.store.EndCall(t.Context(), idempotency.CallIntent{CallID: theCall, Request: []byte(`""`)}, []byte(`"of another type"`))
	require.NoError(t, err)

	for _, key := range []string{theCall.Key, "P-2"} {
		_, err := s.Middleware.Middleware(func(msg *message.Message) ([]*message.Message, error) {
			require.NoError(t, idempotency.OnFinalFailure(msg.Context(), func(ctx context.Context, _ error) error { return record(ctx, "canceled") }))
			_, err := call.Once(msg.Context(), key, "")
			return nil, idempotency.Permanent(err)
		})(order(key))

		require.ErrorContains(t, err, "can't be decoded")
		require.Empty(t, s.store.Effects())
	}
}

// Someone replaces the response while the event waits for its retry.
func TestRetryReadsAnUnusableResponseAgain(t *testing.T) {
	t.Parallel()
	inBubble(t, "", func(t *testing.T) {
		var s *shop
		s = openShop(t, idempotency.WithObservers(func(ctx context.Context, _ idempotency.Result) {
			_, err := s.store.AnswerCall(context.WithoutCancel(ctx), theCall, []byte("5"))
			require.NoError(t, err)
		}))
		_, err := s.store.EndCall(t.Context(), idempotency.CallIntent{CallID: theCall, Request: []byte(`""`)}, []byte(`"five"`))
		require.NoError(t, err)

		got, err := ask(s, "1", 0)

		require.NoError(t, err)
		require.Equal(t, 5, got)
	})
}

func TestCallNameFromTheMessageFailsOnlyItsEvent(t *testing.T) {
	t.Parallel()
	for _, name := range []string{"M\xfcller", "\x00", strings.Repeat("x", 256)} {
		inBubble(t, strconv.Quote(name[:1]), func(t *testing.T) {
			s := openShop(t)
			s.capture.Name = name

			require.ErrorContains(t, s.deliver("1", "P-1"), "invalid Call.Name")
		})
	}
}

func TestNilPointerFromDoOrFindIsAnOrdinaryFailure(t *testing.T) {
	t.Parallel()
	inBubble(t, "", func(t *testing.T) {
		s := openShop(t, idempotency.WithRetries(0))
		var broken *url.Error
		s.answer = func(context.Context, int) error { return broken }
		s.capture.Find = func(context.Context, string, payment) (receipt, error) { return receipt{}, errors.Join(broken) }

		require.ErrorContains(t, s.deliver("1", "P-1"), "a nil *url.Error")
		require.Len(t, s.charges, 1)
	})
}
