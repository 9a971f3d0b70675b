//go:build !docs

package docs

import (
	"bufio"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
)

// routine matches the lines of a log that would hide its errors.
var routine = regexp.MustCompile(`.* INFO .*\n`)

// program is a folder with a program of the manual.
type program struct {
	t   *testing.T
	dir string
}

func build(t *testing.T, code string) program {
	t.Helper()
	servers.SkipIfShort(t)
	p := program{t, t.TempDir()}
	file := filepath.Join(p.dir, "main.go")
	require.NoError(t, os.WriteFile(file, []byte(code), 0o600))
	// The program links faster without debug information.
	out, err := exec.CommandContext(t.Context(), "go", "build", "-ldflags=-w", "-o", p.path(), file).CombinedOutput()
	require.NoError(t, err, "%s", out)
	return p
}

func (p program) path() string { return filepath.Join(p.dir, "program") }

// process is a running program. Its channel has the lines that it prints.
type process struct {
	t     *testing.T
	cmd   *exec.Cmd
	log   string
	lines chan string
}

// start runs the program with further variables. If the test fails before the program has stopped, it shows the program's errors.
func (p program) start(env []string) *process {
	t := p.t
	t.Helper()
	log, err := os.CreateTemp(p.dir, "log")
	require.NoError(t, err)
	defer func() { require.NoError(t, log.Close()) }()
	cmd := exec.CommandContext(t.Context(), p.path())
	cmd.Env, cmd.Dir, cmd.Stderr = append(os.Environ(), env...), p.dir, log
	stdout, err := cmd.StdoutPipe()
	require.NoError(t, err)
	require.NoError(t, cmd.Start())
	t.Cleanup(func() {
		if t.Failed() && cmd.ProcessState == nil {
			t.Log(routine.ReplaceAllString(readFile(t, log.Name()), ""))
		}
	})
	running := &process{t, cmd, log.Name(), make(chan string)}
	go func() {
		defer close(running.lines)
		for scanner := bufio.NewScanner(stdout); scanner.Scan(); {
			running.lines <- scanner.Text()
		}
	}()
	return running
}

// stop interrupts the program, and returns its log with the printed lines that the test has not read. GORM logs by printing.
func (p *process) stop() string {
	p.t.Helper()
	require.NoError(p.t, p.cmd.Process.Signal(os.Interrupt))
	var unread []string
	for line := range p.lines {
		unread = append(unread, line)
	}
	err := p.cmd.Wait()
	log := readFile(p.t, p.log) + strings.Join(unread, "\n")
	require.NoError(p.t, err, log)
	return log
}
