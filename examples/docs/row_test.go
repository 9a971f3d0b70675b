//go:build !docs

package docs

import (
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
)

// TestGuidesInARow grows a new service and two existing ones with the code of one page after the
// other. After each page, all earlier promises must still hold.
func TestGuidesInARow(t *testing.T) {
	t.Parallel()
	t.Run("New", growNew)
	t.Run("Shipping", growShipping)
	t.Run("Defaults", growDefaults)
}

type page struct {
	name   string
	follow func()
}

// growShipping grows the service in testdata/shipping, whose own subscribers have safe settings from the start. It moves
// to NewPubSub, and later back to a subscriber of its own.
func growShipping(t *testing.T) {
	t.Parallel()
	r := newShipping(t)

	r.follow(r.check, []page{
		{"install", r.install},
		{"outbox", r.addOutbox},
		{"production", r.goToProduction},
		{"payments", r.addPayments},
		{"emails", r.addEmails},
		{"batches", r.addBatches},
		{"parallel", r.processInParallel},
		{"traces", r.addTraces},
		{"rename", r.rename},
		{"off", r.takeOff},
	})
}

// An effect happens once, or else twice or more.
const once, twice = 1, 2

// reader follows the manual, and remembers what the pages have promised.
type reader struct {
	*service
	// promised says how often each kind of effect happens for an event that is sent twice.
	promised map[string]int
	// want has the effects of all events so far, and orders has the orders of those events.
	want   map[string]int
	orders []string
	// payload returns the payload of a good event.
	payload func(order string) string

	isProtected, isInProduction, isParallel, hasPubSub bool
}

func newReader(t *testing.T, folder string) *reader {
	t.Helper()
	return newReaderFrom(t, "testdata/"+folder+"/main.go")
}

func newReaderFrom(t *testing.T, file string) *reader {
	t.Helper()
	return &reader{
		service: newServiceFrom(t, file),
		want:    make(map[string]int),
		payload: func(order string) string { return order },
	}
}

func newShipping(t *testing.T) *reader {
	t.Helper()
	r := newReader(t, "shipping")
	r.exec(readFile(t, "testdata/shipping/schema.sql"))
	r.promised = map[string]int{"cache cleared": twice}
	return r
}

// follow checks the service after each page, both at its deployment and after a restart.
func (r *reader) follow(check func(program program, run string), pages []page) {
	for _, page := range pages {
		r.t.Log("following the page for", page.name)
		page.follow()
		program := r.build()
		check(program, page.name+"-deployed")
		check(program, page.name+"-restarted")
	}
}

func (r *reader) install() {
	r.insert(beforeRepositories, r.block(firstInstall))
	r.replace("db := ", r.block("db := store.DB()"))
	r.isProtected, r.promised["label"] = true, once
}

// goToProduction follows the page on moving. The handler's consumer group already has the name of its subscriber ID.
func (r *reader) goToProduction() {
	r.useMigrations()
	options := r.excerpt("docs/guides/production.md", "WithOrderingKey")
	r.options += strings.Join(regexp.MustCompile(`idempotency\.With(Order|Ret|Out|Pause).*\n`).FindAllString(options, -1), "")
	r.code = strings.Replace(r.code, ", idempotency.WithRetries(0)", "", 1)

	r.replace("pub, err := ", r.excerpt("docs/guides/kafka.md", "NewPubSub"))
	r.replace("subscriber, err := ", "")
	r.replace(`router.AddConsumerHandler("create-label"`, r.block(`"create-label", "orders", parking.Wrap(sub), handle)`))

	r.insert(beforeRun, r.block("prometheus.MustRegister(metrics.For(idem))"))
	example := readFile(r.t, productionExample)
	r.insert(beforeRun, regexp.MustCompile(`(?s)mux := .*ListenAndServe.*?\n`).FindString(example))
	r.insert("server := ", r.block("idem.Health()"))
	r.isInProduction, r.hasPubSub = true, true
}

func (r *reader) useMigrations() {
	r.migrate()
	r.replace("store, err := ", r.block("postgres.New"))
}

// addHandler adds a page's handler as the guide on handlers says. Without NewPubSub, it needs a subscriber of its own.
func (r *reader) addHandler(name, code string) {
	if !r.hasPubSub {
		code = fmt.Sprintf("{ sub, err := newKafkaSubscriber(brokers, %q, logger); check(err)\n%s }", "shipping."+name, code)
	}
	if !strings.Contains(r.code, "idem.Install(router)") && !strings.Contains(code, "Install(") {
		code += fmt.Sprintf("\nidem.Install(router, %q)", name)
	}
	r.insert(beforeRun, code)
}

func (r *reader) addOutbox() {
	r.insert(beforeHandlers, r.excerpt("docs/guides/outbox.md", "outbox.Open("))
	r.code += r.block("func announce(")
	r.insert(beforeEndOfHandler, `if err := announce(publisher, msg); err != nil { return err }`)
	// The next service skips only redeliveries, so it would notice the message of a failed attempt.
	r.insert(beforeRun, `labels, err := newKafkaSubscriber(brokers, "shipping.next", logger); check(err)
		router.AddConsumerHandler("next-service", "labels", labels, func(msg *message.Message) error {
			_, err := outside.Exec(context.Background(), "insert into message values ($1, $2) on conflict do nothing", msg.UUID, string(msg.Payload))
			return err
		})`)
	r.promised["message"] = once
}

func (r *reader) addPayments() {
	r.code += r.block("func pay") + r.block("func captureAtProvider")
	r.insert(beforeEndOfHandler, `if err := pay(msg.Context(), db, Payment{ID: order}); err != nil { return err }`)
	r.promised["charge"], r.promised["payment"] = once, once
}

// notify publishes one message for a recipient, as the guide to emails describes.
const notify = `
func notify(ctx context.Context, publisher message.Publisher, notice Notice) error {
	payload, err := json.Marshal(notice)
	if err != nil {
		return err
	}
	msg := message.NewMessageWithContext(ctx, watermill.NewUUID(), payload)
	msg.Metadata.Set(idempotency.EventIDMetadata, idempotency.OutgoingID(ctx, "notice/"+notice.UserID))
	return publisher.Publish("notices", msg)
}
`

// addEmails sends two people the ID of a new row, which differs in each attempt.
func (r *reader) addEmails() {
	r.code += r.block("func sendNotice") + notify + `
		func sendEmail(ctx context.Context, notice Notice) error {
			_, err := outside.Exec(ctx, "insert into outside select $1, order_id from label where id::text = $2", notice.UserID, notice.LabelID)
			return err
		}
		`
	r.insert(beforeEndOfHandler, `for _, user := range []string{"email to buyer", "email to seller"} {
			if err := notify(msg.Context(), publisher, Notice{user, labelID}); err != nil { return err }
		}`)
	r.addHandler("send-notice", r.block(`"send-notice"`))
	r.promised["email to buyer"], r.promised["email to seller"] = once, once
}

func (r *reader) addBatches() {
	r.addHandler("count-views", r.block("AddOrderedBatchHandler"))
	r.promised["view"] = once
}

// processInParallel takes the first handler off NewPubSub again, and keeps its consumer group.
func (r *reader) processInParallel() {
	parallel := r.block("subscriber, err := kafkamessage.Parallel(kafka.SubscriberConfig{")
	r.insert(`router.AddConsumerHandler("create-label"`, strings.Replace(parallel, `"shipping"`, `"shipping.create-label"`, 1))
	r.code = strings.Replace(r.code, "parking.Wrap(sub), handle", "parking.Wrap(subscriber), handle", 1)
	r.isParallel = true
}

func (r *reader) addTraces() {
	r.insert(beforeOtherMiddleware, r.block("otel.Middleware"))
	r.options += r.block("otel.Observe")
	r.promised["span"] = once
}

func (r *reader) rename() {
	r.code = strings.ReplaceAll(r.code, `"create-label"`, `"make-label"`)
	r.options += r.block("WithSubscriberIDs", "make-label")
}

// takeOff first fixes the cause of the bad events, and lets the renamed handler finish those that were parked under its old name.
func (r *reader) takeOff() {
	r.exec("alter table label drop constraint readable")
	process := r.build().start(r.env)
	for effect := range maps.Clone(r.want) {
		if order, ok := strings.CutPrefix(effect, "parked: "); ok {
			delete(r.want, effect)
			r.expect(order, "label", "message", "charge", "payment", "email to buyer", "email to seller", "span")
		}
	}
	r.awaitEffects()
	process.stop()
	r.exec("alter table label add check (order_id like 'O-%') not valid")

	r.replace("if err := pay(", `if _, err := captureAtProvider(msg.Context(), "payment.capture/"+order, Payment{}); err != nil { return err }`)
	r.code = regexp.MustCompile(`idem\.Install\(router(, "make-label")?\)`).ReplaceAllString(r.code, "")
	r.code = strings.Replace(r.code, "parking.Wrap(subscriber)", "subscriber", 1)
	r.isProtected = false
	maps.Copy(r.promised, map[string]int{"label": twice, "message": twice, "charge": twice, "email to buyer": twice, "email to seller": twice})
	delete(r.promised, "payment")
	delete(r.promised, "span")
}

// check starts the service, and sends a bad event, two orders and their duplicates. It also repeats the orders of all earlier runs.
func (r *reader) check(program program, run string) {
	process := program.start(r.env)
	if r.isInProduction {
		r.awaitAnswer("/health", `^200`) // The library's tables exist from here on.
	}
	bad, first, second := "broken-"+run, "O-first-"+run, "O-second-"+run
	var metadata []string
	if r.isProtected {
		metadata = []string{"fail_once", "yes"}
		for _, order := range r.orders {
			r.sendOrder(order)
		}
	}
	r.send("orders", bad)
	if r.isProtected && r.isInProduction {
		r.want["parked: "+bad] = once
	} else {
		r.want["dead letter: "+bad] = once
	}
	if r.isParallel {
		metadata = append(metadata, "wait_for", second)
	}
	for _, order := range []string{first, first, second, second} {
		r.sendOrder(order, metadata...)
		r.send("prices", order)
		if r.promised["view"] > 0 {
			r.send("views", order, "page", order)
		}
		r.expect(order, slices.Collect(maps.Keys(r.promised))...)
	}
	r.orders = append(r.orders, first, second)

	r.awaitEffects()
	if r.isInProduction {
		r.awaitAnswer("/metrics", `idempotency_attempts_total\{.*"processed".*\} [1-9]`)
		r.awaitAnswer("/metrics", `idempotency_attempts_total\{.*"duplicate".*\} [1-9]`)
		r.awaitAnswer("/health", `^200`)
	}
	r.requireQuiet(process.stop())
}

func (r *reader) sendOrder(order string, metadata ...string) {
	r.publish("orders", order, "orders/"+order, r.payload(order), metadata...)
}

// requireQuiet checks that the library has logged only the failures that the test caused, or a slow machine.
func (r *reader) requireQuiet(log string) {
	expected := "broken-|many events fail in a row|messages wait for"
	if strings.Contains(r.code, "WithRetries(0)") {
		// The library doesn't absorb a failed first attempt, so it logs the failure before the service retries.
		expected += "|event failed.*out of paper"
	}

	for line := range strings.Lines(log) {
		if regexp.MustCompile(`(ERROR|WARN) idempotency`).MatchString(line) {
			require.Regexp(r.t, expected, line, "the service has followed the manual, so it shouldn't get this warning")
		}
	}
}

func (r *reader) expect(order string, kinds ...string) {
	for _, kind := range kinds {
		r.want[kind+": "+order] = r.promised[kind]
	}
}

// awaitEffects waits until the service has had exactly the wanted effects, and names the differences if it never does.
func (r *reader) awaitEffects() {
	effects := "select format('%s: %s x%s', kind, subject, least(count(*), 2)) from effect group by kind, subject"
	if r.isInProduction {
		effects += " union all select format('parked: %s x1', convert_from(payload, 'UTF8')) from idempotency_parked"
	}
	read := r.query(`select concat(string_agg(effect, E'\n')) from (` + effects + `) effects (effect)`)
	await.Value(r.t, "", func() (differences string) {
		got := strings.Split(read(), "\n")
		for _, effect := range slices.Sorted(maps.Keys(r.want)) {
			line := fmt.Sprintf("%s x%d", effect, r.want[effect])
			if at := slices.Index(got, line); at >= 0 {
				got = slices.Delete(got, at, at+1)
			} else {
				differences += "\nmissing " + line
			}
		}
		slices.Sort(got)
		for _, line := range got {
			differences += "\nunwanted " + line
		}
		return differences
	})
}
