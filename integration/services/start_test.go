package services

import (
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
)

const (
	debian   = "usr/lib/postgresql/15/bin"
	homebrew = "opt/homebrew/opt/postgresql@17/bin"
)

func TestUsersURLComesFirst(t *testing.T) {
	t.Parallel()
	m := newMachine(t)
	m.addPostgres("bin")

	out := m.run(`IDEMPOTENCY_POSTGRES_URL=mine ./with.sh postgres -- env`)

	require.Contains(t, out, "IDEMPOTENCY_POSTGRES_URL=mine\n")
	require.Empty(t, m.calls())
}

func TestInstalledPostgresComesBeforeDocker(t *testing.T) {
	t.Parallel()
	for _, folder := range []string{"bin", debian, homebrew, "usr/local/opt/postgresql@14/bin"} {
		t.Run(folder, func(t *testing.T) {
			t.Parallel()
			m := newMachine(t)
			m.addPostgres(folder)
			m.add("bin/docker", "")

			out := m.run("./with.sh postgres -- env")

			require.Contains(t, out, "IDEMPOTENCY_POSTGRES_URL=postgres://")
			require.Contains(t, m.calls(), folder+"/pg_ctl start")
			require.NotContains(t, m.calls(), "bin/docker")
		})
	}
}

func TestRootNeedsNoSbinOnItsPath(t *testing.T) {
	t.Parallel()
	m := newMachine(t)
	m.addPostgres("bin")
	m.add("bin/id", "echo 0")
	m.add("bin/chown", "")
	m.add("usr/sbin/runuser", `shift 3; cd "$HOME"; "$@"`)

	m.run("./start.sh postgres")

	require.Regexp(t, "runuser -u postgres -- .*pg_ctl start", m.calls())
}

func TestUnusablePostgresIsPassedOver(t *testing.T) {
	t.Parallel()
	for name, damage := range map[string]func(machine){
		"only a client": func(m machine) { m.run("rm bin/postgres") },
		"too old":       func(m machine) { m.add("bin/postgres", "echo 'postgres (PostgreSQL) 12.22'") },
		"initdb fails":  func(m machine) { m.add("bin/initdb", "exit 1") },
		"server fails":  func(m machine) { m.add("bin/pg_ctl", "exit 1") },
		"uninstalled":   func(m machine) { m.run("./start.sh postgres && rm bin/postgres") },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			m := newMachine(t)
			m.addPostgres("bin")
			m.addPostgres(homebrew)
			damage(m)

			m.run("./start.sh postgres")

			require.Contains(t, m.calls(), homebrew+"/initdb")
			require.Contains(t, m.calls(), homebrew+"/pg_ctl start")
		})
	}
}

func TestPackageIsInstalledAfterDockerFails(t *testing.T) {
	t.Parallel()
	m := newMachine(t)
	m.addPostgres("package/" + debian)
	m.add("bin/docker", `[ "$6" != up ]`)
	m.add("bin/sudo", `"$@"`)
	m.add("bin/apt-get", `[ "$2" != install ] || mv package/usr .`)

	m.run("./start.sh postgres")

	require.Regexp(t, `(?s) up -d .* down --volumes postgres.* install .*postgresql.*pg_ctl start`, m.calls())
}

func TestMessageNamesAllChoices(t *testing.T) {
	t.Parallel()
	m := newMachine(t)
	m.add("bin/apt-get", "")

	out := m.run("! ./with.sh postgres -- env")

	require.Regexp(t, `(?s)IDEMPOTENCY_POSTGRES_URL.*Homebrew.*PATH.*Docker.*Debian.*go test -short \./\.\.\.\n$`, out)
	require.NotContains(t, out, "not found")
}

func TestFailedTryDoesNotDecideTheNext(t *testing.T) {
	t.Parallel()
	for _, server := range []string{"postgres", "redis"} {
		m := newMachine(t)
		m.run("! ./start.sh " + server)
		m.add("bin/docker", "")

		m.run("./start.sh " + server)

		require.Regexp(t, " up -d .* "+server, m.calls())
	}
}

func TestContainerStaysInUseUntilItIsPurged(t *testing.T) {
	t.Parallel()
	m := newMachine(t)
	m.add("bin/docker", "")
	m.run("./start.sh postgres")
	m.addPostgres("bin")

	m.run("./start.sh postgres && ./stop.sh --purge")

	require.NotContains(t, m.calls(), "initdb")
	require.Contains(t, m.calls(), " down --volumes postgres\n")
	require.NoDirExists(t, m.root+"/state")
}

func TestServerIsStoppedWithoutProc(t *testing.T) {
	t.Parallel()
	m := newMachine(t)
	m.addPostgres("bin")
	m.add("bin/ps", `echo "postgres -D $(pwd -P)/state/data/postgres/cluster"`)
	m.run("./start.sh postgres")
	server := exec.CommandContext(t.Context(), "tail", "-f", "calls")
	server.Dir = m.root
	require.NoError(t, server.Start())
	m.write("state/data/postgres/cluster/postmaster.pid", strconv.Itoa(server.Process.Pid))
	ended := make(chan error, 1)
	go func() { ended <- server.Wait() }()

	m.run("./stop.sh --kill")

	require.EqualError(t, await.Receive(t, ended), "signal: killed")
}

func TestInstallationRemovesNoPackage(t *testing.T) {
	t.Parallel()
	m := newMachine(t)
	m.add("bin/sudo", `"$@"`)
	m.add("bin/apt-get", `case $* in *--no-remove*) echo 'E: Packages need to be removed but remove is disabled.'; exit 100; esac`)

	out := m.run("! ./install.sh mariadb-server-core")

	require.Contains(t, out, "run these tests in a Debian container")
}

// machine is a folder with a copy of the scripts, which take it for the root of the file system. Its user is not root, and its PATH
// has only stand-ins and tools that macOS has.
type machine struct {
	t    *testing.T
	root string
}

func newMachine(t *testing.T) machine {
	t.Helper()
	servers.SkipIfShort(t)
	m := machine{t, filepath.Join(t.TempDir(), "my machine")}
	moved := strings.NewReplacer("/usr/sbin", "$HOME/usr/sbin", "/usr/lib/", "usr/lib/", "/usr/local", "usr/local", "/opt/homebrew", "opt/homebrew", "/home/", "home/", "/proc/", "proc/")
	for _, name := range []string{"install.sh", "lib.sh", "start.sh", "stop.sh", "with.sh"} {
		script, err := os.ReadFile(name)
		require.NoError(t, err)
		// The stand-ins do not listen, so an open port would be that of another test.
		m.write(name, strings.ReplaceAll(moved.Replace(string(script)), "/dev/tcp/", "dev/tcp/"))
	}
	m.write("calls", "")
	m.write("bin/id", "#!/bin/sh\necho 1000")
	for tool := range strings.FieldsSeq("basename bash cat cksum cut dirname env head ln mkdir mv readlink rm rmdir sleep sort tail tr uname") {
		path, err := exec.LookPath(tool)
		require.NoError(t, err)
		require.NoError(t, os.Symlink(path, filepath.Join(m.root, "bin", tool)))
	}
	return m
}

func (m machine) addPostgres(folder string) {
	m.add(folder+"/postgres", "echo 'postgres (PostgreSQL) 15.4'")
	m.add(folder+"/initdb", `mkdir "$2"`)
	m.add(folder+"/pg_ctl", "")
}

// add adds a stand-in that records its calls.
func (m machine) add(name, script string) {
	m.write(name, "#!/bin/sh\necho "+name+` "$@" >>"$HOME/calls"`+"\n"+script)
}

func (m machine) write(name, text string) {
	// If another test forked while the file is open, running the file would fail with "text file busy".
	syscall.ForkLock.RLock()
	defer syscall.ForkLock.RUnlock()
	file := filepath.Join(m.root, name)
	require.NoError(m.t, os.MkdirAll(filepath.Dir(file), 0o700))
	require.NoError(m.t, os.WriteFile(file, []byte(text), 0o700))
}

func (m machine) calls() string { return m.run("cat calls") }

func (m machine) run(command string) string {
	m.t.Helper()
	cmd := exec.CommandContext(m.t.Context(), "bash", "-c", command)
	cmd.Dir, cmd.Env = m.root, []string{"HOME=" + m.root, "PATH=" + m.root + "/bin", "IDEMPOTENCY_SERVICES_DIR=state"}
	out, err := cmd.CombinedOutput()
	require.NoError(m.t, err, "%s\n%s", command, out)
	return string(out)
}
