package swarm

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency"
)

// effect is the row that a run of the handler writes. The number of the run shows whose row and messages have survived.
type effect struct{ subject, run, payload, receipt string }

func insertEffect(e effect) string {
	return fmt.Sprintf("insert into effect (subject, run, payload, receipt) values ('%s', '%s', '%s', '%s')", e.subject, e.run, e.payload, e.receipt)
}

// handleAll is the handler, for one message or a batch.
func (in *instance) handleAll(handler string, msgs ...*message.Message) (produced []*message.Message, err error) {
	for _, msg := range msgs {
		if wasLostBefore(msg) && in.alive.Err() == nil {
			in.note(in.name, startedLate, handler+"/"+msg.UUID, "")
		}
	}
	for _, msg := range msgs {
		ctx, subject := msg.Context(), handler+"/"+msg.UUID
		if in.setup[timeout] == "inside" {
			var cancel context.CancelFunc
			ctx, cancel = context.WithTimeout(ctx, timeLimit)
			defer cancel()
		}
		e, row := in.eventOf(subject), effect{subject: subject, run: strconv.FormatInt(in.handlerRuns.Add(1), 10), payload: string(msg.Payload)}
		in.note(in.name, started, subject, row.run)
		if err = in.work(ctx, e, row); err != nil {
			return nil, err
		}
		// A flaw shows last, so that the rollback has all the work to undo.
		if err = in.fail(ctx, e, row); err != nil {
			in.add(entry{actor: in.name, kind: spoilt, subject: subject, detail: row.run, err: err})
			return nil, err
		}
		if in.has(returns) {
			produced = append(produced, row.message(ctx, e))
		}
	}
	return produced, nil
}

func (row effect) message(ctx context.Context, e *event) *message.Message {
	msg := message.NewMessageWithContext(ctx, row.run, []byte(row.subject))
	msg.Metadata["key"] = e.key
	return msg
}

func (in *instance) work(ctx context.Context, e *event, row effect) (err error) {
	if e.payment != "" {
		if row.receipt, err = in.payment().Once(ctx, e.payment, e.payment); err != nil {
			return err
		}
	}
	if err := in.write(ctx, insertEffect(row)); err != nil {
		return err
	}
	// Two batches that update these rows in another order deadlock.
	if in.has(hotRows) {
		if err := in.exec(ctx, fmt.Sprint("update total set n = n + 1 where id = ", e.id[len(e.id)-1]%3)); err != nil {
			return err
		}
	}
	if in.has(usesOutbox) {
		if err := in.outbox.Publish(string(forwarded), row.message(ctx, e)); err != nil {
			return err
		}
	}
	if in.has(afterCommit) {
		err = idempotency.AfterCommit(ctx, func(context.Context) error {
			in.use(afterCommit)
			in.note(in.name, ranAfterCommit, row.subject, row.run)
			return nil
		})
	}
	if err == nil && e.takes > 0 {
		in.use(slowEvents)
		err = sleep(ctx, e.takes)
	}
	return err
}

func (in *instance) write(ctx context.Context, statement string) error {
	if in.has(savepoints) {
		return in.execInTx(ctx, statement)
	}
	return in.exec(ctx, statement)
}

// fail shows the flaw of an event, unless that has passed.
func (in *instance) fail(ctx context.Context, e *event, row effect) error {
	const shown kind = "flaw shows"
	if e.flaw == nil || in.isRepaired.Load() || row.payload == correction || len(in.find(shown, row.subject)) >= e.failures ||
		e.flaw == prematureEvents && in.isOvertaken(row.subject) {
		return nil
	}
	in.use(e.flaw)
	in.note(in.name, shown, row.subject, e.flaw.name)
	const violation = "insert into total values (0, 0)"
	err := errors.New("the event has a flaw")
	switch e.flaw {
	case panics:
		in.note(in.name, spoilt, row.subject, row.run)
		panic(err)
	case sqlErrors:
		return in.write(ctx, violation)
	case hiddenErrors:
		_ = in.write(ctx, violation)
		return nil
	case unavailable:
		return idempotency.Unavailable(err)
	case hangs:
		return errors.Join(err, sleep(ctx, 2*timeLimit))
	case permanentErrors:
		return idempotency.Permanent(err)
	}
	return err
}

// isOvertaken reports whether the handler has processed a later event with the same ordering key.
func (in *instance) isOvertaken(subject string) bool {
	handler, _, _ := strings.Cut(subject, "/")
	own := in.eventOf(subject)
	return slices.ContainsFunc(in.events, func(e *event) bool { return e.key == own.key && e.id > own.id && in.saw(processed, handler+"/"+e.id) })
}

const leftOutHandler = "audit"

// audit is the handler that is left out. It fails once for an event with a flaw, so that parking has something to take by mistake.
func (in *instance) audit(msg *message.Message) error {
	subject := leftOutHandler + "/" + msg.UUID
	if e := in.eventOf(subject); e != nil && e.flaw != nil && !in.saw(spoilt, subject) {
		in.note(in.name, spoilt, subject, "")
		return errors.New("the event has a flaw")
	}
	if err := in.write(msg.Context(), "insert into audit values ('"+subject+"')"); err != nil {
		return err
	}
	return in.publisher.Publish(string(audited), message.NewMessageWithContext(msg.Context(), msg.UUID, []byte(subject)))
}

// payment returns the call to the provider, whose receipt is the ID of the payment.
func (in *instance) payment() idempotency.Call[string, string] {
	pay := idempotency.Call[string, string]{Name: "pay", Do: in.charge}
	if in.hasRealClock() {
		pay.Timeout = timeLimit
	}
	switch in.setup[call] {
	case "repeat":
		pay.Repeat = 24 * time.Hour
	case "find":
		pay.Find = func(_ context.Context, _, payment string) (string, error) {
			if !in.saw(charged, payment) {
				return "", idempotency.ErrUncertain
			}
			return payment, nil
		}
	}
	return pay
}

// charge is a request to the provider, which takes a moment to execute it even if the caller has given up.
func (in *instance) charge(ctx context.Context, _, payment string) (receipt string, err error) {
	if in.isDown(badProvider) {
		return "", idempotency.Unavailable(idempotency.ErrNotExecuted)
	}
	in.use(call)
	executed := make(chan struct{})
	if in.alive.Err() == nil && !in.strikes(badProvider, 10) {
		time.AfterFunc(in.upTo(in.unit/2), func() {
			defer close(executed)
			// Only the provider for which Repeat is set remembers idempotency keys.
			if in.setup[call] != "repeat" || !in.saw(charged, payment) {
				in.note("provider", charged, payment, "")
			}
		})
		if !in.strikes(badProvider, 4) {
			select {
			case <-executed:
				return payment, nil
			case <-ctx.Done():
			}
		}
	}
	in.note(in.name, unanswered, payment, "")
	// One fault of the network can take both the answer and the database.
	if in.strikes(databaseOutage, 2) {
		in.takeDown(databaseOutage, in.unit)
	}
	return "", errors.New("the provider did not answer")
}
