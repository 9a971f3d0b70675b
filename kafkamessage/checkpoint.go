package kafkamessage

import (
	"encoding/base64"
	"math/big"
	"strconv"
	"strings"
)

const (
	// checkpointFormat begins the metadata of a commit.
	checkpointFormat = "kafkamessage1"

	// maxSpan is the number of offsets that a checkpoint describes. They fit into the 4,096 bytes that Kafka allows by default.
	maxSpan = 20_000
)

// checkpoint is what the group commits for a partition. An offset alone would redeliver the finished events behind a slow one. Dead
// letters among them have no claim, so they would run again, after later events of their keys.
type checkpoint struct {
	origin origin
	// offset is that of the first unfinished event. It is negative if the group has no offset.
	offset int64
	// finished has bit i set if the event at offset+i is finished.
	finished big.Int
}

// parseCheckpoint ignores the metadata of other programs, and metadata that a tool has copied to another offset.
func parseCheckpoint(offset int64, metadata string) *checkpoint {
	c := &checkpoint{offset: offset}
	fields := strings.Split(metadata, " ")
	if len(fields) != 5 || fields[0] != checkpointFormat || fields[3] != strconv.FormatInt(offset, 10) {
		return c
	}
	if bits, err := base64.RawStdEncoding.DecodeString(fields[4]); err == nil {
		c.origin = origin{cluster: fields[1], topic: fields[2]}
		c.finished.SetBytes(bits)
	}
	return c
}

func (c *checkpoint) metadata() string {
	bits := base64.RawStdEncoding.EncodeToString(c.finished.Bytes())
	return strings.Join([]string{checkpointFormat, c.origin.cluster, c.origin.topic, strconv.FormatInt(c.offset, 10), bits}, " ")
}

func (c *checkpoint) covers(offset int64) bool {
	return offset >= c.offset && offset < c.offset+maxSpan
}

func (c *checkpoint) isFinished(offset int64) bool {
	return c.covers(offset) && c.finished.Bit(int(offset-c.offset)) == 1
}

func (c *checkpoint) finish(offset int64) {
	if c.covers(offset) {
		c.finished.SetBit(&c.finished, int(offset-c.offset), 1)
	}
}

// advance records that everything before the offset is finished.
func (c *checkpoint) advance(offset int64) {
	if distance := min(offset-c.offset, maxSpan); distance > 0 {
		c.finished.Rsh(&c.finished, uint(distance))
		c.offset = offset
	}
}

// unfinishedBefore counts the offsets before end that are not finished.
func (c *checkpoint) unfinishedBefore(end int64) int64 {
	count := end - c.offset
	for offset := c.offset; offset < end && c.covers(offset); offset++ {
		if c.isFinished(offset) {
			count--
		}
	}
	return count
}
