package swarm

import (
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/sarama"
)

// The fixed seeds are too few to have a batch rejected amid each of these faults.
func TestBatchRejections(t *testing.T) {
	t.Parallel()
	const wanted = "store=sqlite outbox=keyed batch-rejections=on backlog=on two-instances=on crashes=on bad-publisher=on hanging-publisher=on"

	const spareSeeds = 10
	seeds, isUsed := 2**aimedSeeds, false
	for n := uint64(0); (n < seeds || !isUsed) && !t.Failed(); n++ {
		require.Less(t, n, seeds+spareSeeds, "no batch was ever rejected")

		used := playInChild(t, *firstSeed+n, wanted)
		isUsed = isUsed || slices.Contains(used, "batch-rejections=on")
	}
}

// batchingPublisher puts the outbox's concurrent messages into one batch, as Kafka's client does. The broker rejects all of
// them if they're too many, or if it refuses one.
type batchingPublisher struct {
	message.Publisher
	process *process

	mu   sync.Mutex
	open *producerBatch
}

type producerBatch struct {
	room   int
	sendAt time.Time
}

func (p *batchingPublisher) Publish(topic string, msgs ...*message.Message) error {
	if kind(topic) != forwarded {
		return p.Publisher.Publish(topic, msgs...)
	}

	batch := p.join(refuses(topic, msgs[0].Payload, msgs[0].Metadata))
	_ = sleep(p.process.alive, time.Until(batch.sendAt))

	p.mu.Lock()
	isRejected := batch.room < 0
	p.mu.Unlock()

	if isRejected {
		p.process.use(batchRejections)
		return sarama.ErrMessageSizeTooLarge
	}
	return p.Publisher.Publish(topic, msgs...)
}

func (p *batchingPublisher) join(isRefused bool) *producerBatch {
	p.mu.Lock()
	defer p.mu.Unlock()

	if p.open == nil || !time.Now().Before(p.open.sendAt) {
		p.open = &producerBatch{room: 1 + p.process.below(batchRejections, 2), sendAt: time.Now().Add(p.process.unit / 20)}
	}

	p.open.room--
	if isRefused {
		p.open.room = -1
	}
	return p.open
}
