package swarm

import (
	"bytes"
	"encoding/json"
	"slices"
	"sync"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/tables/outboxes"
)

// This file follows the commands correct-outbox, set-aside and resend. The broker refuses some of the handler's ordinary messages,
// so the usual rules require that each one arrives as corrected and takes effect once. Only those that were set aside may be late.

const (
	outboxTable = "idempotency_outbox"
	asideTable  = outboxTable + "_aside"

	// misspelledTopic has no queue. Its messages were meant for the topic [forwarded].
	misspelledTopic = "misspelled"
	// attachment makes a payload too large for the broker.
	attachment = " with an attachment"
	// oversizedHeader is a metadata entry that's too large for the broker.
	oversizedHeader = "stack"
)

// outboxRepairs has each command, both for one message and for a topic.
var outboxRepairs = []*feature{correctsOne, correctsTopic, setsOneAside, setsTopicAside, resendsOne, resendsTopic}

// The fixed seeds are too few to use each command on both kinds of outbox.
func TestOutboxRepairs(t *testing.T) {
	t.Parallel()

	for _, outbox := range []string{"outbox=plain", "outbox=keyed"} {
		t.Run(outbox, func(t *testing.T) {
			t.Parallel()

			// A seed doesn't fix the scheduler, so go on until each command has changed something.
			const spareSeeds = 20
			seeds, unused := 3**aimedSeeds, slices.Clone(outboxRepairs)
			for n := uint64(0); (n < seeds || len(unused) > 0) && !t.Failed(); n++ {
				require.Less(t, n, seeds+spareSeeds, "a command has never changed a message")

				used := playInChild(t, *firstSeed+n, "store=sqlite with-pause= pause= next-handler=on "+repairingOutbox+outbox)
				unused = slices.DeleteFunc(unused, func(f *feature) bool { return slices.Contains(used, f.name+"=on") })
			}
		})
	}
}

// spoil sometimes makes the broker refuse the messages of a call to Publish. It returns their topic.
func (in *instance) spoil(msgs []*message.Message) (topic string) {
	if !in.has(brokerRefusals) {
		return string(forwarded)
	}

	// Whatever the traffic, a run has about as many refusals as the person can handle.
	oneIn := max(2, len(in.events)/5)
	if in.below(brokerRefusals, oneIn) == 0 {
		msg := msgs[in.below(brokerRefusals, len(msgs))]
		if in.below(brokerRefusals, 2) == 0 {
			msg.Payload = append(msg.Payload, attachment...)
		} else {
			msg.Metadata.Set(oversizedHeader, "long")
		}
	}
	if in.below(brokerRefusals, oneIn) == 0 {
		return misspelledTopic
	}
	return string(forwarded)
}

// refuses reports whether the broker will never accept a message.
func refuses(topic string, payload []byte, metadata message.Metadata) bool {
	if metadata[oversizedHeader] != "" {
		return true
	}

	// The publisher may have encrypted the last byte.
	return topic == misspelledTopic || bytes.Contains(payload, []byte(attachment[:len(attachment)-1]))
}

// storedMessage is one of the handler's messages that's in the outbox or set aside.
type storedMessage struct {
	outboxes.Envelope
	table, number string
}

func (m storedMessage) isAccepted() bool { return !refuses(m.Topic, m.Payload, m.Metadata) }

// newOutboxRepairer returns the action of a second person. Faults strike that person's connections, so a command may fail halfway.
func (r *run) newOutboxRepairer() func(*feature) {
	if !r.has(brokerRefusals) {
		return func(*feature) {}
	}

	p := &person{process: r.newProcess("remote", 2)}
	r.t.Cleanup(p.close)
	p.isExposed.Store(true)
	return p.repairOutbox
}

// repairOutbox runs a command in the middle of the storm. It also sets healthy messages aside, which races with the forwarder.
func (p *person) repairOutbox(action *feature) {
	below := func(n int) int { return p.below(action, n) }

	table, name := outboxTable, "set-aside"
	switch action {
	case correctsOne, correctsTopic:
		name = "correct-outbox"
	case resendsOne, resendsTopic:
		table, name = asideTable, "resend"
	}

	// The person on call does the reading, because a query must not fail.
	msgs := p.person.storedMessages(table)
	if name == "correct-outbox" {
		msgs = slices.DeleteFunc(msgs, storedMessage.isAccepted)
	}
	if len(msgs) == 0 {
		return
	}
	msg := msgs[below(1+below(len(msgs)))]

	// A message that's resent as it is may block the outbox again.
	corrects := name == "correct-outbox" || name == "resend" && below(3) > 0
	args := []string{table, msg.number}
	switch isTopic := action == correctsTopic || action == setsTopicAside || action == resendsTopic; {
	case isTopic && corrects && msg.Metadata[oversizedHeader] != "":
		args = []string{table, "--topic", msg.Topic, "--remove-metadata", oversizedHeader}
	case isTopic && corrects:
		args = []string{table, "--topic", misspelledTopic, "--to", string(forwarded)}
	case isTopic:
		args = []string{table, "--topic", msg.Topic}
	case corrects:
		args = msg.correctionArgs()
	}

	// Sometimes, two people run the same command at once.
	var commands sync.WaitGroup
	for range 1 + below(3)/2 {
		commands.Go(func() {
			subject := msg.Metadata["subject"]
			if p.commandWith(subject, subject, name, args...) {
				p.use(brokerRefusals, action)
			}
		})
	}
	commands.Wait()
}

// unblockOutbox discards, corrects or resends everything that the outbox can't send by itself.
func (p *person) unblockOutbox() {
	p.discardRetired()
	if !p.has(brokerRefusals) {
		return
	}

	for _, msg := range slices.Concat(p.storedMessages(outboxTable), p.storedMessages(asideTable)) {
		subject := msg.Metadata["subject"]
		if msg.table == asideTable {
			p.commandWith(subject, subject, "resend", msg.correctionArgs()...)
		} else if !msg.isAccepted() {
			p.commandWith(subject, subject, "correct-outbox", msg.correctionArgs()...)
		}
	}
}

// correctionArgs fixes whatever is wrong with the message. The command's input must be the right payload, which is the subject.
func (m storedMessage) correctionArgs() []string {
	args := []string{m.table, m.number}
	if bytes.HasSuffix(m.Payload, []byte(attachment)) {
		args = append(args, "-")
	}
	if m.Metadata[oversizedHeader] != "" {
		args = append(args, "--remove-metadata", oversizedHeader)
	}
	if m.Topic == misspelledTopic {
		args = append(args, "--to", string(forwarded))
	}
	return args
}

// storedMessages notes the messages that are set aside, because a resend leaves no trace of that on a message.
func (p *person) storedMessages(table string) (msgs []storedMessage) {
	columns := "id, envelope"
	if table == outboxTable && p.hasRealClock() && p.setup[store] != "mariadb" {
		columns = `"offset", payload`
	}

	for _, row := range p.query("select " + columns + " from " + table + " order by 1") {
		msg := storedMessage{table: table, number: row[0]}
		check(json.Unmarshal([]byte(row[1]), &msg.Envelope))
		if msg.Topic != string(forwarded) && msg.Topic != misspelledTopic {
			continue
		}

		msgs = append(msgs, msg)
		e := entry{actor: p.name, kind: seenAside, subject: msg.Metadata["subject"], role: msg.Metadata["role"]}
		if table == asideTable && !p.wasSetAside(e) {
			p.add(e)
		}
	}
	return msgs
}

// wasSetAside reports whether the message with an entry's subject and role has been set aside.
func (r *run) wasSetAside(e entry) bool {
	return slices.ContainsFunc(r.find(seenAside, e.subject), func(aside entry) bool { return aside.role == e.role })
}

// forwardedInPlace leaves out the messages that were set aside, since docs/guides/operate.md says that later ones overtake them.
func (r *run) forwardedInPlace() []entry { return slices.DeleteFunc(r.all(forwarded), r.wasSetAside) }
