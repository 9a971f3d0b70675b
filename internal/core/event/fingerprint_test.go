package event

import (
	"encoding/base64"
	"fmt"
	"runtime"
	"strconv"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"
)

// jsonShapes returns JSON of about size bytes in the shapes that are the most costly to normalize.
func jsonShapes(size int) map[string]string {
	repeat := func(part string) string { return strings.Repeat(part, size/len(part)) }

	var object strings.Builder
	for i := size; object.Len() < size; i-- {
		fmt.Fprintf(&object, `"%x":1,`, i)
	}
	return map[string]string{
		"one object":        `{` + object.String() + `"a":1}`,
		"tiny members":      `{` + repeat(`"":0,`) + `"a":1}`,
		"growing members":   `{` + repeat(`"":1e9,`) + `"a":1}`,
		"tiny objects":      `[` + repeat(`{"b":1,"a":{}},`) + `1]`,
		"numbers":           `[` + repeat(`1e9,`) + `0.50]`,
		"one number":        `[0.` + repeat(`1`) + `0]`,
		"escapes":           `{"b":"` + repeat(`\n`) + `","a":1}`,
		"escaped name":      `{"` + repeat(`\n`) + `":1,"a":1}`,
		"deep":              strings.Repeat(`{"b":1,"a":`, 97) + `"` + repeat(`<`) + `"` + strings.Repeat(`}`, 97),
		"too deep":          strings.Repeat(`{"b":1,"a":`, 200) + `"` + repeat(`<`) + `"` + strings.Repeat(`}`, 200),
		"broken at the end": `{` + repeat(`"":1e9,`) + `}`,
	}
}

//nolint:paralleltest // It counts the allocations of the whole process.
func TestIdentifyingTakesAtMostFourTimesTheMessage(t *testing.T) {
	const envelope = `{"specversion":"1.0","traceparent":"x","id":"1","source":"s","type":"t",`
	ignoring := Reader{Key: UUIDKey, Ignored: []string{"a.x", "a", "data.a.x", "data.a"}}
	cloudEvents := Reader{Key: FirstKey(CloudEventKey, UUIDKey), Comparison: ignoring.Comparison}
	debezium := Reader{Key: FirstKey(DebeziumKey, UUIDKey), IsDebezium: true}

	check := func(name string, limit float64, reader Reader, payload string) {
		msg := message.NewMessage("1", []byte(payload))

		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		_, idErr := reader.ID(msg)
		_, err := reader.Fingerprint(msg)
		runtime.ReadMemStats(&after)

		require.NoError(t, idErr, name)
		require.NoError(t, err, name)
		require.Equal(t, payload, string(msg.Payload))
		factor := float64(after.TotalAlloc-before.TotalAlloc) / float64(len(payload))
		require.LessOrEqual(t, factor, limit, name)
	}

	shapes := jsonShapes(300 << 10)
	for shape, text := range shapes {
		check(shape+", ignored fields", 4, ignoring, text)
		check(shape+", CloudEvent", 4, cloudEvents, envelope+`"data":`+text+`}`)
		check(shape+", extensions", 4, cloudEvents, envelope+text[1:])
		check(shape+", Debezium", 4, debezium, `{"op":"c","source":{"connector":"postgresql","name":"n","lsn":1},"after":`+text+`}`)
	}

	// JSON inside a string is normalized twice, and decoded in between.
	for _, shape := range []string{"escapes", "growing members"} {
		text := shapes[shape]
		check(shape+", text", 6, cloudEvents, envelope+`"datacontenttype":"text/plain","data":`+strconv.Quote(text)+`}`)
		check(shape+", base64", 6, cloudEvents, envelope+`"data_base64":"`+base64.StdEncoding.EncodeToString([]byte(text))+`"}`)
	}
}
