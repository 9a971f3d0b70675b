package kafkamessage

import (
	"errors"
	"slices"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
)

// passMarkers moves the offset of an idle partition over transaction markers and aborted events, so that the group's lag reaches 0.
// Sarama hides them and its own position. Only a look at the records proves that no event is on its way.
func (a *assignment) passMarkers() {
	if a.events.isBusy() || a.owned.Err() != nil {
		return
	}
	// All events are finished, so no other goroutine uses the checkpoint.
	saved := a.events.checkpoint
	isIdle := a.keyed == nil && saved.offset == a.idleAt
	if isIdle && saved.offset < a.HighWaterMarkOffset() {
		block, err := a.fetch(saved.offset)
		if err != nil {
			a.logger.Debug("kafkamessage: cannot look for transaction markers; trying again", watermill.LogFields{"err": err.Error()})
			return
		}
		saved.advance(endOfHidden(block))
		a.save()
	}
	a.idleAt = saved.offset
}

func (a *assignment) fetch(offset int64) (*sarama.FetchResponseBlock, error) {
	leader, epoch, err := a.client.LeaderAndEpoch(a.Topic(), a.Partition())
	if err != nil {
		return nil, err
	}
	// Version 4 is the first with transactions, and version 10 the first with Zstandard.
	config := a.client.Config()
	request := &sarama.FetchRequest{Version: 4, MaxBytes: config.Consumer.Fetch.Default, Isolation: sarama.ReadCommitted, SessionEpoch: -1}
	if config.Version.IsAtLeast(sarama.V2_1_0_0) {
		request.Version = 10
	}
	request.AddBlock(a.Topic(), a.Partition(), offset, request.MaxBytes, epoch)
	response, err := leader.Fetch(request)
	if err != nil {
		return nil, err
	}
	block := response.GetBlock(a.Topic(), a.Partition())
	if block == nil {
		return nil, sarama.ErrIncompleteResponse
	}
	if !errors.Is(block.Err, sarama.ErrNoError) {
		return nil, block.Err
	}
	return block, nil
}

// endOfHidden returns the offset behind the markers and aborted events with which the block begins, or 0.
func endOfHidden(block *sarama.FetchResponseBlock) (end int64) {
	aborted := slices.Clone(block.AbortedTransactions)
	for _, records := range block.RecordsSet {
		batch := records.RecordBatch
		if batch == nil || batch.PartialTrailingRecord {
			break
		}
		hasBatch := func(t *sarama.AbortedTransaction) bool {
			return t.ProducerID == batch.ProducerID && t.FirstOffset <= batch.LastOffset()
		}
		if batch.Control {
			aborted = slices.DeleteFunc(aborted, hasBatch)
		} else if !batch.IsTransactional || !slices.ContainsFunc(aborted, hasBatch) {
			break
		}
		end = batch.LastOffset() + 1
	}
	return end
}
