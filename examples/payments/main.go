// Command payments charges orders and sends mails through a provider that loses answers, without Call.Once and with it. It
// needs no server: the provider is a process of its own, Watermill's GoChannel delivers the events, and SQLite stores them.
package main

import (
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
	"strings"
	"sync"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	_ "modernc.org/sqlite"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

// events are the orders that are placed. The producer publishes O-7 twice, as two events.
var events = []string{"O-0", "O-1", "O-2", "O-3", "O-4", "O-5", "O-6", "O-7", "O-7", "O-8", "O-9"}

const orders = 10

func main() {
	if len(os.Args) > 1 && os.Args[1] == "provider" {
		log.Fatal(serveProvider())
	}
	if err := compare(os.Stdout, startProvider); err != nil {
		log.Fatal(err)
	}
}

// compare prints a column for each shop.
func compare(out io.Writer, start starter) error {
	shops := []*shop{
		{name: "without Once"},
		{name: "with Once", once: true},
		{name: "with Once and keys", once: true, keys: true},
	}
	errs := make([]error, len(shops))
	var all sync.WaitGroup
	for i, s := range shops {
		all.Go(func() { errs[i] = s.run(start) })
	}
	all.Wait()
	if err := errors.Join(errs...); err != nil {
		return err
	}

	row := func(name string, value func(s *shop) any) {
		fmt.Fprintf(out, "%-17s %14v %11v %20v\n", name, value(shops[0]), value(shops[1]), value(shops[2]))
	}
	row("", func(s *shop) any { return s.name })
	row("orders", func(*shop) any { return orders })
	row("deliveries", func(*shop) any { return len(events) })
	row("charges", func(s *shop) any { return s.count("/charge/", func(n int) int { return n }) })
	row("double charges", func(s *shop) any { return s.count("/charge/", func(n int) int { return max(0, n-1) }) })
	row("missing charges", func(s *shop) any { return orders - s.count("/charge/", func(int) int { return 1 }) })
	row("uncertain charges", func(s *shop) any { return s.uncertain })
	row("mails", func(s *shop) any { return s.count("/mail/", func(n int) int { return n }) })
	return nil
}

// shop charges each order and confirms it by mail.
type shop struct {
	name       string
	once, keys bool

	provider  string         // its address
	made      map[string]int // what the provider has done
	uncertain int
}

func (s *shop) count(path string, value func(n int) int) (sum int) {
	for made, n := range s.made {
		if strings.HasPrefix(made, path) {
			sum += value(n)
		}
	}
	return sum
}

type receipt struct{ ID string }

// handler returns a handler that asks the provider for one thing, and notes the receipt.
func (s *shop) handler(db *sql.DB, call idempotency.Call[string, receipt]) message.NoPublishHandlerFunc {
	hasCrashed := false
	return func(msg *message.Message) (err error) {
		ctx, order := msg.Context(), string(msg.Payload)
		var r receipt
		if s.once {
			r, err = call.Once(ctx, order, order)
		} else {
			ctx, cancel := context.WithTimeout(ctx, call.Timeout)
			defer cancel()
			r, err = call.Do(ctx, order, order)
		}
		if err != nil {
			return err
		}
		if _, err := db.ExecContext(ctx, "insert into receipt values (?, ?, ?) on conflict do nothing", call.Name, order, r.ID); err != nil {
			return err
		}
		if order == "O-5" && !hasCrashed { // before the commit
			hasCrashed = true
			return errors.New("crash")
		}
		return nil
	}
}

// post asks the provider for something.
func (s *shop) post(path string) func(ctx context.Context, key, order string) (receipt, error) {
	return func(ctx context.Context, key, order string) (r receipt, err error) {
		req, err := http.NewRequestWithContext(ctx, http.MethodPost, s.provider+path+order, nil)
		if err != nil {
			return r, err
		}
		if s.keys { // without keys at the provider, the header would only make net/http repeat the request
			req.Header.Set("Idempotency-Key", key)
		}
		res, err := http.DefaultClient.Do(req)
		if err != nil {
			return r, err
		}
		defer func() { _ = res.Body.Close() }()
		if res.StatusCode != http.StatusOK {
			return r, errors.New(res.Status)
		}
		return receipt{ID: path + order}, nil
	}
}

// run delivers the events to a shop that has a provider and a database of its own.
func (s *shop) run(start starter) (err error) {
	ctx := context.Background()
	url, stop, err := start(ctx)
	if err != nil {
		return err
	}
	s.provider = url
	defer func() { err = errors.Join(err, stop()) }()
	db, err := sql.Open("sqlite", ":memory:")
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, db.Close()) }()
	db.SetMaxOpenConns(1) // each connection has an in-memory database of its own
	if _, err := db.ExecContext(ctx, "create table receipt (kind text, order_id text, id text, primary key (kind, order_id))"); err != nil {
		return err
	}
	store, err := sqlstore.Open(ctx, db, sqlstore.SQLite())
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, store.DB().Close()) }()
	idem, err := idempotency.New(store, idempotency.WithLogger(watermill.NopLogger{}))
	if err != nil {
		return err
	}

	capture := idempotency.Call[string, receipt]{Name: "capture", Do: s.post("/charge/"), Timeout: 2 * time.Second}
	if s.keys {
		capture.Repeat = 24 * time.Hour // the provider forgets keys later
	}
	confirm := idempotency.Call[string, receipt]{Name: "confirm", Do: s.post("/mail/"), Timeout: 2 * time.Second, Repeat: 24 * time.Hour}

	broker := gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, watermill.NopLogger{})
	router, err := message.NewRouter(message.RouterConfig{}, watermill.NopLogger{})
	if err != nil {
		return err
	}
	poisonQueue, err := middleware.PoisonQueue(broker, "orders.dead")
	if err != nil {
		return err
	}
	router.AddMiddleware(poisonQueue)
	idem.Install(router)
	router.AddConsumerHandler("capture-payment", "orders", broker, s.handler(store.DB(), capture))
	router.AddConsumerHandler("confirm-order", "orders", broker, s.handler(store.DB(), confirm))
	stopped := make(chan error, 1)
	go func() { stopped <- router.Run(ctx) }()
	<-router.Running()
	for _, order := range events {
		if err := broker.Publish("orders", message.NewMessage(watermill.NewUUID(), []byte(order))); err != nil {
			return err
		}
	}
	if err := errors.Join(router.Close(), <-stopped); err != nil {
		return err
	}

	calls, err := store.OpenCalls(ctx, "capture", 0, orders)
	if err != nil {
		return err
	}
	s.uncertain = len(calls)
	res, err := http.Get(s.provider + "/made")
	if err != nil {
		return err
	}
	defer func() { _ = res.Body.Close() }()
	return json.NewDecoder(res.Body).Decode(&s.made)
}
