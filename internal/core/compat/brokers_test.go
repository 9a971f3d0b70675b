package compat

import (
	"reflect"
	"testing"

	"github.com/stretchr/testify/require"
)

// fields stands in for a configuration struct. Its values are other fields or plain values.
type fields map[string]any

// toStruct returns a struct with these fields, in which the field called renamed has another name.
func (f fields) toStruct(renamed string) reflect.Value {
	types := make([]reflect.StructField, 0, len(f))
	values := make([]reflect.Value, 0, len(f))
	for name, field := range f {
		value := reflect.ValueOf(field)
		if nested, ok := field.(fields); ok {
			value = nested.toStruct(renamed)
		}
		if name == renamed {
			name += "Renamed"
		}
		types = append(types, reflect.StructField{Name: name, Type: value.Type()})
		values = append(values, value)
	}

	result := reflect.New(reflect.StructOf(types)).Elem()
	for i, value := range values {
		result.Field(i).Set(value)
	}
	return result
}

func TestKeepsEventsIsFalseIfAFieldIsRenamed(t *testing.T) {
	t.Parallel()

	for adapter, test := range map[string]struct {
		config  fields
		renames []string
	}{
		kafkaAdapter: {
			config: fields{
				"ConsumerGroup":         "shipping",
				"OverwriteSaramaConfig": fields{"Consumer": fields{"Offsets": fields{"Initial": offsetOldest}}},
			},
			renames: []string{"ConsumerGroup", "OverwriteSaramaConfig", "Initial"},
		},
		amqpAdapter: {
			config: fields{
				"Queue":   fields{"AutoDelete": false, "Exclusive": false, "Arguments": map[string]any(nil)},
				"Consume": fields{"NoRequeueOnNack": false},
			},
			renames: []string{"Queue", "AutoDelete", "Exclusive", "Arguments", "NoRequeueOnNack"},
		},
	} {
		t.Run(adapter, func(t *testing.T) {
			t.Parallel()

			original := config{value: test.config.toStruct(""), adapter: adapter}
			require.True(t, original.keepsEvents())

			for _, name := range test.renames {
				changed := config{value: test.config.toStruct(name), adapter: adapter}
				require.False(t, changed.keepsEvents(), "%s was renamed", name)
			}
		})
	}
}
