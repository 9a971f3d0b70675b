package main

import (
	"encoding/json"
)

// These are Debezium's operation codes.
const (
	opSnapshot = "r"
	opInsert   = "c"
	opUpdate   = "u"
	opDelete   = "d"
	opTruncate = "t"
)

// change holds the parts of a Debezium change event that this example needs.
type change struct {
	Op     string
	Before seat
	After  seat
	Source source

	// ReadMillis and ReadNanos say when Debezium read the change. ReadNanos may be missing.
	ReadMillis int64 `json:"ts_ms"`
	ReadNanos  int64 `json:"ts_ns"`

	// Payload holds the actual change if the record includes a schema, which is Kafka Connect's
	// default.
	Payload *change
}

// seat is a row in the source table.
type seat struct {
	ID    int64
	Guest *string
}

// source identifies the database that a change came from, and the change's position in its log.
type source struct {
	Connector string
	Name      string

	// LSN is set on PostgreSQL.
	LSN int64

	// ServerID, File and Pos are set on MySQL.
	ServerID int64 `json:"server_id"`
	File     string
	Pos      int64
}

func parseChange(payload []byte) (change, error) {
	var c change
	if err := json.Unmarshal(payload, &c); err != nil {
		return change{}, err
	}

	if c.Payload != nil {
		return *c.Payload, nil
	}
	return c, nil
}

// seatID returns the primary key of the row that changed.
func (c change) seatID() int64 {
	if c.Op == opDelete {
		return c.Before.ID
	}
	return c.After.ID
}

func (c change) isFromPostgreSQL() bool {
	return c.Source.Connector == "postgresql"
}

// omitsGuest reports whether the change has a placeholder instead of the guest. PostgreSQL leaves a
// large (TOASTed) value out of its log if the value hasn't changed.
//
// This placeholder applies to text and JSON columns. Other types get a different one or just null,
// so use REPLICA IDENTITY FULL for those.
func (c change) omitsGuest() bool {
	if !c.isFromPostgreSQL() || c.Op == opSnapshot {
		return false
	}
	return c.After.Guest != nil && *c.After.Guest == "__debezium_unavailable_value"
}
