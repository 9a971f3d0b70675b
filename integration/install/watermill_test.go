package install

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/installtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
)

// A service may install a later Watermill that has the same API and other private code. The library must then work, or fail loudly.
func TestRefactoredWatermill(t *testing.T) {
	t.Parallel()

	t.Run("Works", func(t *testing.T) {
		t.Parallel()
		const handlers = "Handlers() map[string]HandlerFunc {"
		dir := copyWatermill(t, handlers, handlers+"\nr.handlersLock.RLock()\ndefer r.handlersLock.RUnlock()")
		require.NoError(t, os.Rename(dir+"/message/router/middleware/retry.go", dir+"/message/router/middleware/again.go"))

		output := testWith(t, dir, "TestInnerRetry|TestRetryBehindTimeout|TestHandlerThatIsLeftOutIsNotTakenForARename")

		require.Equal(t, 3, strings.Count(output, "\n--- PASS"), output)
	})

	t.Run("IsRefused", func(t *testing.T) {
		t.Parallel()
		const publisher, subscriber = "r.decorateHandlerPublisher(", "r.decorateHandlerSubscriber("
		dir := copyWatermill(t, publisher, subscriber, subscriber, publisher)

		require.Contains(t, testWith(t, dir, "TestReturnedMessages"), "this version of Watermill starts handlers in an unexpected way")
	})

	t.Run("GetsNoMessages", func(t *testing.T) {
		t.Parallel()
		const (
			decorate = "if err := r.decorateHandlerPublisher(h)"
			read     = "middlewares := append([]middleware{}, r.middlewares...)"
		)
		dir := copyWatermill(t, decorate, read+"\n"+decorate, read, "")

		output := testWith(t, dir, "TestInstallLogsNothing")

		require.Contains(t, output, "the router hasn't applied the middleware to it")
		require.Contains(t, output, "effects: 0")
	})
}

const watermillModule = "github.com/ThreeDotsLabs/watermill"

// copyWatermill returns the folder of a copy whose router has the replacements.
func copyWatermill(t *testing.T, oldAndNew ...string) (dir string) {
	t.Helper()
	servers.SkipIfShort(t)
	dir = t.TempDir()
	original := installtest.Run(t, ".", nil, "go", "list", "-m", "-f", "{{.Dir}}", watermillModule)
	require.NoError(t, os.CopyFS(dir, os.DirFS(strings.TrimSpace(original))))
	router, err := os.ReadFile(dir + "/message/router.go")
	require.NoError(t, err)
	require.Contains(t, string(router), oldAndNew[0])
	require.NoError(t, os.WriteFile(dir+"/message/router.go", []byte(strings.NewReplacer(oldAndNew...).Replace(string(router))), 0o600))
	return dir
}

// testWith returns what tests of the root package print with another Watermill.
func testWith(t *testing.T, watermill, tests string) string {
	t.Helper()
	checkout, err := filepath.Abs("../..")
	require.NoError(t, err)
	workspace := []string{"GOWORK=" + filepath.Join(t.TempDir(), "go.work")}
	installtest.Run(t, checkout, workspace, "go", "work", "init", checkout, watermill)
	cmd := exec.CommandContext(t.Context(), "go", "test", "-v", "-vet=off", "-timeout=1m", "-run", "^("+tests+")$", "./test")
	cmd.Dir, cmd.Env = checkout, append(os.Environ(), workspace...)
	output, _ := cmd.CombinedOutput()
	return string(output)
}
