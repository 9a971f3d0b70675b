package amqpmessage

import (
	"cmp"
	"errors"
	"sync"

	amqp091 "github.com/rabbitmq/amqp091-go"
)

// defaultPoolSize limits a publisher's channels unless Publish.ChannelPoolSize is set.
const defaultPoolSize = 128

// channelPool lends out [confirmChannel]s. Concurrent messages for one destination share a channel,
// which lets RabbitMQ store and confirm them in batches. Other destinations get their own, because an
// error such as a missing exchange closes the channel.
type channelPool struct {
	connection *connection

	// slots has an element for each channel that's in use, and for each that the connection has no
	// room for. Callers get their slots in the order in which they came.
	slots chan struct{}

	// mu guards the fields below, and the channels' users.
	mu    sync.Mutex
	idle  []*confirmChannel
	inUse int

	// shared has the channel that takes each destination's next message.
	shared map[destination]*confirmChannel

	// waiting counts the callers that are waiting for a slot.
	waiting int
}

func newChannelPool(conn *connection, size int) *channelPool {
	return &channelPool{
		connection: conn,
		slots:      make(chan struct{}, cmp.Or(max(size, 0), defaultPoolSize)),
		shared:     make(map[destination]*confirmChannel),
	}
}

// with calls use with a channel. Unless mayShare is set, no one else uses it meanwhile.
func (p *channelPool) with(to destination, mayShare bool, use func(*confirmChannel) error) error {
	channel, err := p.acquire(to, mayShare)
	if err != nil {
		return err
	}
	defer p.release(to, channel)

	return use(channel)
}

func (p *channelPool) acquire(to destination, mayShare bool) (*confirmChannel, error) {
	p.mu.Lock()
	defer p.mu.Unlock()

	// A channel that kept getting new messages would never be released to those who are waiting.
	if mayShare && p.waiting == 0 && p.hasRoomLocked(to) {
		p.shared[to].users++
		return p.shared[to], nil
	}

	for {
		p.takeSlotLocked()
		if mayShare && p.hasRoomLocked(to) {
			<-p.slots
			p.shared[to].users++
			return p.shared[to], nil
		}

		channel, err := p.reuseOrOpenLocked()
		if errors.Is(err, amqp091.ErrChannelMax) && p.inUse > 0 {
			// Keeping the slot shrinks the pool toward the connection's channel limit.
			continue
		}
		if err != nil {
			<-p.slots
			return nil, err
		}

		p.inUse++
		channel.users = 1
		if mayShare {
			p.shared[to] = channel
		}
		return channel, nil
	}
}

func (p *channelPool) hasRoomLocked(to destination) bool {
	channel := p.shared[to]
	return channel != nil && channel.users < maxUnconfirmed && !channel.IsClosed()
}

// takeSlotLocked unlocks the pool while it has to wait.
func (p *channelPool) takeSlotLocked() {
	select {
	case p.slots <- struct{}{}:
		return
	default:
	}

	p.waiting++
	p.mu.Unlock()
	p.slots <- struct{}{}
	p.mu.Lock()
	p.waiting--
}

// reuseOrOpenLocked returns an idle channel that's still open, or else a new one.
func (p *channelPool) reuseOrOpenLocked() (*confirmChannel, error) {
	for len(p.idle) > 0 {
		last := len(p.idle) - 1
		channel := p.idle[last]
		p.idle = p.idle[:last]

		if !channel.IsClosed() {
			return channel, nil
		}
	}
	return openConfirmChannel(p.connection)
}

// release returns a channel to the pool after its last user. If the channel has closed, it's discarded
// when it's next taken.
func (p *channelPool) release(to destination, channel *confirmChannel) {
	p.mu.Lock()
	defer p.mu.Unlock()

	channel.users--
	if channel.users > 0 {
		return
	}

	if p.shared[to] == channel {
		delete(p.shared, to)
	}
	p.idle = append(p.idle, channel)
	p.inUse--
	<-p.slots
}
