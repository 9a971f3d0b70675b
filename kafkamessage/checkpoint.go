package kafkamessage

import (
	"encoding/base64"
	"math/big"
	"strconv"
	"strings"
)

const (
	// checkpointFormat identifies commit metadata that this package wrote.
	checkpointFormat = "kafkamessage1"

	// maxSpan is the number of offsets that a checkpoint can describe. A bitmap of this size fits
	// into the 4,096 bytes of metadata that Kafka allows by default.
	maxSpan = 20_000

	// noOffset is the offset of a partition for which the group hasn't committed anything.
	noOffset = -1
)

// A checkpoint's metadata consists of these fields, separated by spaces.
const (
	formatField = iota
	clusterIDField
	topicIDField
	offsetField
	bitmapField
	fieldCount
)

// checkpoint is what the group commits for a partition: an offset, plus metadata that lists the
// finished events after it.
//
// With an offset alone, Kafka would redeliver all the finished events behind a slow one. The
// middleware would skip most of them, but it doesn't record dead-lettered events as processed, so
// they would run again after later events with the same key.
type checkpoint struct {
	// topic identifies the topic that the offsets refer to.
	topic topicIdentity

	// offset is the offset of the oldest unfinished event. It's negative if the group has no
	// offset.
	offset int64

	// finished is a bitmap in which bit i is set if the event at offset+i is finished.
	finished big.Int
}

// parseCheckpoint returns the checkpoint for a committed offset. It ignores metadata that another
// program wrote, or that a tool copied from a different offset.
func parseCheckpoint(offset int64, metadata string) *checkpoint {
	c := &checkpoint{offset: offset}

	fields := strings.Split(metadata, " ")
	if len(fields) != fieldCount || fields[formatField] != checkpointFormat {
		return c
	}
	if fields[offsetField] != strconv.FormatInt(offset, 10) {
		return c
	}

	bitmap, err := base64.RawStdEncoding.DecodeString(fields[bitmapField])
	if err != nil {
		return c
	}

	c.topic = topicIdentity{clusterID: fields[clusterIDField], topicID: fields[topicIDField]}
	c.finished.SetBytes(bitmap)
	return c
}

// reconcile returns what a saved checkpoint means for the topic that has the name now. isRewound is
// true if the checkpoint belongs to a deleted topic.
func (c *checkpoint) reconcile(current topicIdentity) (_ *checkpoint, isRewound bool) {
	switch {
	case current.isUnknown() || current == c.topic:
		return c, false
	case current.clusterID != c.topic.clusterID:
		// The commit names another cluster or none, as when another program made it or mirrored it.
		// Keep only the offset.
		return &checkpoint{topic: current, offset: c.offset}, false
	default:
		return &checkpoint{topic: current, offset: 0}, true
	}
}

// metadata returns the text to commit along with the offset.
func (c *checkpoint) metadata() string {
	fields := []string{
		formatField:    checkpointFormat,
		clusterIDField: c.topic.clusterID,
		topicIDField:   c.topic.topicID,
		offsetField:    strconv.FormatInt(c.offset, 10),
		bitmapField:    base64.RawStdEncoding.EncodeToString(c.finished.Bytes()),
	}
	return strings.Join(fields, " ")
}

// finish records that the event at offset is finished. It ignores an offset outside the
// checkpoint's span.
func (c *checkpoint) finish(offset int64) {
	if c.covers(offset) {
		c.finished.SetBit(&c.finished, int(offset-c.offset), 1)
	}
}

// advance records that everything before offset is finished. It never moves the checkpoint
// backward.
func (c *checkpoint) advance(offset int64) {
	distance := min(offset-c.offset, maxSpan)
	if distance > 0 {
		c.finished.Rsh(&c.finished, uint(distance))
		c.offset = offset
	}
}

// isFinished reports whether the bitmap lists the event at offset as finished.
func (c *checkpoint) isFinished(offset int64) bool {
	return c.covers(offset) && c.finished.Bit(int(offset-c.offset)) == 1
}

// unfinishedBefore counts the offsets before end that aren't finished.
func (c *checkpoint) unfinishedBefore(end int64) int64 {
	count := end - c.offset
	for offset := c.offset; offset < end && c.covers(offset); offset++ {
		if c.isFinished(offset) {
			count--
		}
	}
	return count
}

func (c *checkpoint) covers(offset int64) bool {
	return offset >= c.offset && offset < c.offset+maxSpan
}
