package adoption_test

import (
	"encoding/json"
	"fmt"
	"log"
	"math/rand/v2"
	"net/http"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"go.uber.org/goleak"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/structpb"

	"github.com/watermill-idempotency/idempotency/integration/adoption/after"
	"github.com/watermill-idempotency/idempotency/integration/adoption/before"
	"github.com/watermill-idempotency/idempotency/integration/adoption/config"
)

type service struct {
	before, after    func(config.Config, *message.Router) error
	database, broker func(*deployment)
	usesProvider     bool

	// Each table must get one row for each order.
	tables []string
	// The producer writes a message anew each time that it repeats it.
	produce func(order string) *message.Message
}

var services = map[string]service{
	"stock": {
		before: before.Stock, after: after.Stock, database: useMySQL, broker: useRabbitMQ, tables: []string{"reservations"},
		produce: func(order string) *message.Message {
			msg := message.NewMessage(watermill.NewUUID(), shuffledJSON(order, fmt.Sprintf(`"sent_at":%d`, time.Now().UnixNano())))
			msg.Metadata.Set("Event-Id", order)
			return msg
		},
	},
	"billing": {
		before: before.Billing, after: after.Billing, database: usePostgres, broker: useRedis, tables: []string{"payments"}, usesProvider: true,
		produce: func(order string) *message.Message { return message.NewMessage(order, shuffledJSON(order)) },
	},
	"shipping": {
		before: before.Shipping, after: after.Shipping, database: usePostgres, broker: useRabbitMQ, tables: []string{"orders", "shipments"},
		produce: func(order string) *message.Message {
			command := must(structpb.NewStruct(map[string]any{"order_id": order, "tea": 1, "cups": 6, "spoons": 6, "pot": 1}))
			msg := message.NewMessage(watermill.NewUUID(), must(proto.Marshal(command)))
			msg.Metadata = message.Metadata{"name": "placeOrder", "event_id": order}
			return msg
		},
	},
}

func shuffledJSON(order string, fields ...string) []byte {
	fields = append(fields, `"order_id":"`+order+`"`, `"quantity":2`)
	rand.Shuffle(len(fields), func(i, j int) { fields[i], fields[j] = fields[j], fields[i] })
	return []byte("{" + strings.Join(fields, ",") + "}")
}

// An instance is this test binary, run again with its settings in instanceVariable.
type instance struct {
	Service    string
	HasLibrary bool
	Config     config.Config
}

const instanceVariable = "ADOPTION_INSTANCE"

func TestMain(m *testing.M) {
	if settings := os.Getenv(instanceVariable); settings != "" {
		log.Fatal(serve(settings))
	}
	goleak.VerifyTestMain(m)
}

// serve runs a service that reports to the test when it is ready, and before each ack.
func serve(settings string) error {
	var i instance
	if err := json.Unmarshal([]byte(settings), &i); err != nil {
		return err
	}
	report := func(path string) { _ = must(http.Post(i.Config.Provider+path, "", nil)).Body.Close() }
	router := must(message.NewRouter(message.RouterConfig{}, watermill.NewSlogLogger(nil)))
	router.AddMiddleware(func(next message.HandlerFunc) message.HandlerFunc {
		return func(msg *message.Message) ([]*message.Message, error) {
			produced, err := next(msg)
			if path := msg.Metadata.Get("report"); err == nil && path != "" {
				report(path)
			}
			return produced, err
		}
	})
	go func() {
		<-router.Running()
		report("/running")
	}()
	if i.HasLibrary {
		return services[i.Service].after(i.Config, router)
	}
	return services[i.Service].before(i.Config, router)
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}
