package killtest

import (
	"context"
	"encoding/json"
	"fmt"
	"log"
	"os"
	"os/signal"
	"syscall"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency"
)

// A Service is the program of a child process. Its exported fields are the settings, which the process gets from the test.
type Service interface {
	// Serve runs until the process is killed, or until SIGTERM ends ctx.
	Serve(ctx context.Context, random Random) error
}

// OnError says what a child process does if its service returns by itself.
type OnError int

const (
	// Fail ends the process, which fails the test.
	Fail OnError = iota
	// Restart is for tests that kill servers, because a service cannot start while they are down. Panics and data races still fail the test.
	Restart
)

const childVariable = "IDEMPOTENCY_KILLTEST_CHILD"

type child[S Service] struct {
	Service S
	Seed    seed
	Parent  int
}

// ServeIfChild belongs at the start of TestMain. In a child process, it runs the service and never returns.
func ServeIfChild[S Service](onError OnError) {
	encoded := os.Getenv(childVariable)
	if encoded == "" {
		return
	}
	var c child[S]
	if err := json.Unmarshal([]byte(encoded), &c); err != nil {
		log.Fatal(err)
	}
	// A test that times out runs no cleanup, so its children must end by themselves.
	go func() {
		for os.Getppid() == c.Parent {
			<-time.After(time.Second)
		}
		os.Exit(1)
	}()
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	err := c.serve(ctx)
	if ctx.Err() != nil {
		os.Exit(0)
	}
	stop()
	if onError == Restart {
		log.Print("the service restarts after: ", err)
		<-time.After(time.Second)
		err = syscall.Exec(os.Args[0], os.Args, os.Environ())
	}
	log.Fatal("the service has ended: ", err)
}

func (c child[S]) serve(ctx context.Context) (err error) {
	defer func() {
		switch cause := recover().(type) {
		case nil:
		case mustError:
			err = cause
		default:
			panic(cause)
		}
	}()
	return c.Service.Serve(ctx, c.Seed.random())
}

// Report sends a word and a line of text from a child process to its test.
func Report(word, text string) { fmt.Fprintln(os.Stdout, word, text) }

// NewRouter returns a router with the middleware. Neither of them logs, unless an option names a logger.
func NewRouter(store idempotency.Store, options ...idempotency.Option) *message.Router {
	options = append([]idempotency.Option{idempotency.WithLogger(watermill.NopLogger{})}, options...)
	router := Must(message.NewRouter(message.RouterConfig{}, watermill.NopLogger{}))
	Must(idempotency.New(store, append([]idempotency.Option{idempotency.WithSubscriberPrefix("")}, options...)...)).Install(router)
	return router
}
