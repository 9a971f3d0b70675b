//go:build !docs

package docs

import (
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/commandtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/manualtest"
)

// The service has neither parking nor a dead-letter queue, and is never restarted.
func TestSkipUnblocksAPartition(t *testing.T) {
	t.Parallel()
	r := newShipping(t)
	r.install()
	r.replace("router.AddMiddleware(poisonQueue)", "_ = poisonQueue")
	cli := commandtest.Build(t).With(r.env...)
	process := r.build().start(r.env)

	r.sendOrders("broken", "O-105")

	blocked := regexp.MustCompile(`.*event failed.*the event keeps coming back.*`)
	await.True(t, func() bool { return blocked.MatchString(readFile(t, process.log)) })
	line := blocked.FindString(readFile(t, process.log))
	subscriberID := regexp.MustCompile(` subscriber=(\S+)`).FindStringSubmatch(line)[1]
	eventID := regexp.MustCompile(` event_id=(\S+)`).FindStringSubmatch(line)[1]
	require.Empty(t, r.query(labelsInOrder)())

	command := manualtest.Find(t, `(?m)^idempotency (skip shipping\.create-label .*)`)
	command = strings.NewReplacer("shipping.create-label", subscriberID, "order-placed/O-104", eventID).Replace(command)
	cli.Succeeds(t, "yes\n", strings.Fields(command)...)
	await.Value(t, "O-105", r.query(labelsInOrder))

	r.exec("alter table label drop constraint readable")
	cli.Succeeds(t, "yes\n", "forget", subscriberID, eventID)
	r.sendOrders("broken")
	await.Value(t, "1", r.query("select count(*)::text from label where order_id = 'broken'"))
	process.stop()
}
