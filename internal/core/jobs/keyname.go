package jobs

import (
	"context"
	"iter"
	"time"

	"github.com/ThreeDotsLabs/watermill"

	"github.com/watermill-idempotency/idempotency/internal/limits"
	"github.com/watermill-idempotency/idempotency/internal/wait"
)

// keyNameRetryInterval is long, since only operators' searches are waiting for the name.
const keyNameRetryInterval = 30 * time.Second

// KeyName tells the CLI and the web UI which metadata holds the service's ordering key.
type KeyName struct {
	Name   string
	Save   func(ctx context.Context, name string) error
	Logger watermill.LoggerAdapter
}

// Run returns once the name is saved, or ctx is canceled.
func (k KeyName) Run(ctx context.Context, _ iter.Seq[string]) {
	for {
		saveCtx, cancel := context.WithTimeout(ctx, limits.BackgroundTimeout)
		err := k.Save(saveCtx, k.Name)
		cancel()
		if err == nil {
			return
		}

		k.Logger.Debug("idempotency: can't record the name of the ordering key yet", watermill.LogFields{"err": err.Error()})
		if !wait.Sleep(ctx, keyNameRetryInterval) {
			return
		}
	}
}

// Flush does nothing, because the next instance to start saves the name too.
func (KeyName) Flush() error {
	return nil
}
