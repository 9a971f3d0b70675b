package debezium_test

import (
	"bytes"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/killtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/pgserver"
	"github.com/watermill-idempotency/idempotency/internal/testkit/proctest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
)

// worker is a Kafka Connect with one connector. After a kill, it sends again what it has read since it last saved its position.
type worker struct {
	run *killtest.Run
	dir string
	cmd *exec.Cmd
}

func startWorker(r *killtest.Run, connector ...string) *worker {
	w := &worker{run: r, dir: r.TempDir()}
	out, err := exec.Command("mvn", "-B", "-q", "-f", "testdata/pom.xml", "dependency:copy-dependencies", "-DoutputDirectory="+w.dir+"/jars").CombinedOutput()
	require.NoError(r, err, "%s\nrun: make test-long PARTS=debezium", out)
	w.write("connector.properties", connector...)
	w.write("worker.properties",
		"bootstrap.servers="+servers.Address(r, servers.Kafka),
		fmt.Sprint("listeners=http://127.0.0.1:", killtest.Must(pgserver.FreePort("127.0.0.1"))),
		"plugin.discovery=service_load",
		"key.converter=org.apache.kafka.connect.json.JsonConverter",
		"value.converter=org.apache.kafka.connect.json.JsonConverter",
		"offset.storage.file.filename=position",
		"offset.flush.interval.ms=5000")
	w.start()
	r.Cleanup(w.kill)
	return w
}

func (w *worker) write(name string, lines ...string) {
	require.NoError(w.run, os.WriteFile(filepath.Join(w.dir, name), []byte(strings.Join(lines, "\n")), 0o600))
}

func (w *worker) start() {
	w.cmd = exec.Command("java", "-Xmx512m", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-Dorg.slf4j.simpleLogger.defaultLogLevel=error",
		"-cp", "jars/*", "org.apache.kafka.connect.cli.ConnectStandalone", "worker.properties", "connector.properties")
	w.cmd.Dir, w.cmd.Stderr = w.dir, os.Stderr
	// A test that times out runs no cleanup.
	w.cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	require.NoError(w.run, w.cmd.Start())
}

func (w *worker) kill() { require.NoError(w.run, proctest.Kill(w.cmd)) }

// awaitSave returns when the worker has saved a new position.
func (w *worker) awaitSave() {
	// The file is missing before the first save.
	last, _ := os.ReadFile(w.dir + "/position")
	w.run.AwaitTrue("a saved position", func() bool {
		now, _ := os.ReadFile(w.dir + "/position")
		return len(now) > 0 && !bytes.Equal(now, last)
	})
}
