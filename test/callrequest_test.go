package idempotency_test

import (
	"context"
	"encoding/json"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
)

func TestAnotherRequestIsNamedByItsFieldWithoutData(t *testing.T) {
	t.Parallel()
	type line struct {
		SKU string `json:"sku"`
	}
	type Sender struct{ From string }
	type notice struct {
		Sender
		ID     int64          `json:"id"`
		Note   string         `json:"note,omitzero"`
		SentAt time.Time      `json:",omitzero"`
		First  *line          `json:"first"`
		Lines  []line         `json:"lines"`
		Unread map[string]int `json:"unread"`
		Extra  any            `json:"extra"`
	}
	const (
		kari, ola = "kari@example.com", "ola@example.com"
		advice    = "; the handler must build the same request every time, so derive any IDs and timestamps from the message"
	)
	in := func(path string) string { return " (the requests differ at " + path + ")" + advice }
	for name, c := range map[string]struct {
		first, second any
		want          string
	}{
		"Field":           {notice{ID: 1}, notice{ID: 2}, in("$.id")},
		"LargeNumber":     {notice{ID: 1 << 60}, notice{ID: 1<<60 + 1}, in("$.id")},
		"Time":            {notice{SentAt: time.Unix(1, 0)}, notice{SentAt: time.Unix(2, 0)}, in("$.SentAt")},
		"EmbeddedField":   {notice{Sender: Sender{kari}}, notice{Sender: Sender{ola}}, in("$.From")},
		"NestedField":     {&notice{First: &line{"a"}}, &notice{First: &line{"b"}}, in("$.first.sku")},
		"NilPointer":      {notice{}, notice{First: &line{"b"}}, in("$.first")},
		"NewField":        {notice{}, notice{Note: kari}, in("$.note")},
		"MissingField":    {notice{Note: kari}, notice{}, in("$.note")},
		"Element":         {notice{Lines: []line{{"a"}, {"b"}}}, notice{Lines: []line{{"a"}, {"c"}}}, in("$.lines[1].sku")},
		"Length":          {notice{Lines: []line{{"a"}, {"b"}}}, notice{Lines: []line{{"a"}}}, in("$.lines")},
		"Map":             {notice{Unread: map[string]int{kari: 1}}, notice{Unread: map[string]int{kari: 2}}, in("$.unread")},
		"MapInInterface":  {notice{Extra: map[string]int{kari: 1}}, notice{Extra: map[string]int{ola: 1}}, in("$.extra")},
		"AnotherSpelling": {json.RawMessage(`{"From":"","id":1.0,"note":"a"}`), notice{ID: 1, Note: "b"}, in("$.note")},
		"Array":           {[]string{kari}, []string{ola}, in("$[0]")},
		"String":          {kari, ola, advice},
		"Nil":             {kari, nil, advice},
		"OnlyAMap":        {map[string]int{kari: 1}, map[string]int{kari: 2}, advice},
		"RawJSON":         {json.RawMessage(`{"` + kari + `":1}`), json.RawMessage(`{}`), advice},
		"FormerMap":       {map[string]string{"sku": "a", kari: "b"}, line{"a"}, advice},
		"Erased":          {"erased", notice{ID: 1}, ", or its saved request was erased; discard this event if it only repeats the earlier call"},
	} {
		want := `call "notify/N-1": the operation key was used before with another request` + c.want
		send := idempotency.Call[any, bool]{Name: "notify", Do: func(context.Context, string, any) (bool, error) { return true, nil }}
		deliver := func(b *bundle, eventID string, requests ...any) error {
			_, err := b.Middleware.Middleware(func(msg *message.Message) ([]*message.Message, error) {
				request := requests[0]
				if len(requests) > 1 {
					requests = requests[1:]
				}
				_, err := send.Once(msg.Context(), "N-1", request)
				return nil, err
			})(order(eventID))
			return err
		}
		inBubble(t, name+"/InTheNextRun", func(t *testing.T) {
			err := deliver(setup(t, subscriber), "1", c.first, c.second)

			require.ErrorContains(t, err, want)
			require.NotContains(t, err.Error(), "example.com")
		})
		inBubble(t, name+"/InAnotherEvent", func(t *testing.T) {
			b := setup(t, subscriber)
			require.NoError(t, deliver(b, "1", c.first))

			err := deliver(b, "2", c.second)

			require.ErrorContains(t, err, want)
			require.NotContains(t, err.Error(), "example.com")
		})
	}
}
