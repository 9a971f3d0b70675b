package amqpmessage

import (
	"errors"

	amqp091 "github.com/rabbitmq/amqp091-go"
)

// withChannel calls use with a pooled channel that no one else is using.
func (p *publisher) withChannel(use func(*confirmChannel) error) error {
	channel, err := p.acquireChannel()
	if err != nil {
		return err
	}
	defer p.releaseChannel(channel)

	return use(channel)
}

// acquireChannel takes a channel from the pool. If the pool or the connection has reached its
// channel limit, it waits for another caller to release one.
func (p *publisher) acquireChannel() (*confirmChannel, error) {
	p.mu.Lock()
	defer p.mu.Unlock()

	for {
		channel, err := p.reuseOrOpenChannelLocked()
		if errors.Is(err, amqp091.ErrChannelMax) && p.channelsInUse > 0 {
			p.channelReleased.Wait()
			continue
		}
		if err != nil {
			return nil, err
		}

		p.channelsInUse++
		return channel, nil
	}
}

// reuseOrOpenChannelLocked returns an idle channel that's still open, or else a new one. It fails
// with amqp091.ErrChannelMax if either the pool or the connection is at its limit.
func (p *publisher) reuseOrOpenChannelLocked() (*confirmChannel, error) {
	for len(p.idleChannels) > 0 {
		last := len(p.idleChannels) - 1
		channel := p.idleChannels[last]
		p.idleChannels = p.idleChannels[:last]

		if !channel.IsClosed() {
			return channel, nil
		}
	}

	poolSize := p.config.Publish.ChannelPoolSize
	if poolSize > 0 && p.channelsInUse >= poolSize {
		return nil, amqp091.ErrChannelMax
	}
	return openConfirmChannel(p.connection)
}

func (p *publisher) releaseChannel(channel *confirmChannel) {
	p.mu.Lock()
	defer p.mu.Unlock()

	p.idleChannels = append(p.idleChannels, channel)
	p.channelsInUse--
	p.channelReleased.Broadcast()
}
