package delays_test

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/installtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/killtest"
)

// buildRelease returns the path of testdata/forwarder, built from the last release. It uses
// the release's own workspace rather than "go get", so that the drivers needn't be compiled again.
func buildRelease(t *testing.T) string {
	t.Helper()

	tree := t.TempDir()
	archive := filepath.Join(tree, "release.tar")
	installtest.Run(t, "../../..", nil, "git", "archive", "--output", archive, installtest.LastRelease(t, "../../.."))
	installtest.Run(t, tree, nil, "tar", "-xf", archive)

	dir := filepath.Join(tree, "integration", "forwarder")
	require.NoError(t, os.CopyFS(dir, os.DirFS("testdata/forwarder")))
	installtest.Run(t, dir, []string{"GOWORK=" + filepath.Join(tree, "go.work")}, "go", "build", "-buildvcs=false")

	return filepath.Join(dir, "forwarder")
}

// startRelease lets the release forward the service's outbox until the test ends.
func startRelease(run *killtest.Run, program string, s service) {
	cmd := exec.Command(program,
		"-driver", s.Driver, "-database", s.Database, "-broker", s.Broker, fmt.Sprint("-keyed=", s.IsKeyed))
	cmd.Stderr = run.Output()
	input := killtest.Must(cmd.StdinPipe())
	require.NoError(run, cmd.Start())

	run.Cleanup(func() {
		require.NoError(run, input.Close())
		require.NoError(run, cmd.Wait())
	})
}
