package killtest

import (
	"bufio"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"os/exec"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/proctest"
)

// Process runs a [Service]. If it ends by itself, as it does after a data race, the test fails. Any goroutine may call its methods.
type Process struct {
	run      *Run
	cmd      *exec.Cmd
	input    io.Writer
	isEnding atomic.Bool
	ended    chan struct{}

	mu      sync.Mutex
	reports map[string]int
}

// Start starts a process, which lives at most as long as the test. If listen is not nil, it gets each [Report].
func (r *Run) Start(service Service, listen func(word, text string)) *Process {
	settings := child[Service]{service, r.seed.derive(2*r.processes.Add(1) + 1), os.Getpid()}
	cmd := proctest.Command(childVariable + "=" + string(Must(json.Marshal(settings))))
	cmd.Stderr = r.log
	p := &Process{run: r, cmd: cmd, input: Must(cmd.StdinPipe()), ended: make(chan struct{}), reports: make(map[string]int)}
	output := Must(cmd.StdoutPipe())
	Must(cmd, cmd.Start())
	go p.read(output, listen)
	r.Cleanup(p.Kill)
	return p
}

func (p *Process) read(output io.Reader, listen func(word, text string)) {
	defer close(p.ended)
	for lines := bufio.NewScanner(output); lines.Scan(); {
		word, text, _ := strings.Cut(lines.Text(), " ")
		p.mu.Lock()
		p.reports[word]++
		p.mu.Unlock()
		if listen != nil {
			listen(word, text)
		}
	}
	if !p.isEnding.Load() {
		p.run.Errorf("process %d has ended by itself; read its log below", p.cmd.Process.Pid)
	}
}

// Reports returns how often the process has reported a word.
func (p *Process) Reports(word string) int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.reports[word]
}

// Send writes a line to the input of the process. If the process has ended, the line is lost.
func (p *Process) Send(line string) { fmt.Fprintln(p.input, line) }

// Pause freezes the process until resume is called.
func (p *Process) Pause() (resume func()) {
	p.signal(syscall.SIGSTOP)
	return func() { p.signal(syscall.SIGCONT) }
}

// Kill sends SIGKILL, and returns after the last report. It fails the test unless that signal has ended the process.
func (p *Process) Kill() {
	if p.isEnding.Swap(true) {
		return
	}
	p.signal(syscall.SIGKILL)
	<-p.ended
	if err := proctest.Kill(p.cmd); err != nil {
		p.run.Error(err)
	}
}

// Stop ends the process as a deployment does. It repeats SIGTERM, because a service that restarts may miss it.
func (p *Process) Stop() {
	p.isEnding.Store(true)
	for began, signal := time.Now(), syscall.SIGTERM; ; {
		if time.Since(began) > await.Patience {
			signal = syscall.SIGQUIT // The process prints its goroutines.
		}
		p.signal(signal)
		select {
		case <-time.After(time.Second):
		case <-p.ended:
			// SIGTERM ends a process that is still starting, and its exit code is -1.
			if err := p.cmd.Wait(); p.cmd.ProcessState.ExitCode() > 0 {
				p.run.Errorf("process %d did not stop cleanly: %v", p.cmd.Process.Pid, err)
			}
			return
		}
	}
}

// signal fails only for a process that has ended, which read reports.
func (p *Process) signal(signal syscall.Signal) { _ = p.cmd.Process.Signal(signal) }

// Fleet has the instances of a service.
type Fleet struct {
	Processes []*Process

	run   *Run
	start func() *Process
}

// StartFleet is [Run.Start] for n processes.
func (r *Run) StartFleet(n int, service Service, listen func(word, text string)) *Fleet {
	f := &Fleet{run: r, start: func() *Process { return r.Start(service, listen) }}
	for range n {
		f.Processes = append(f.Processes, f.start())
	}
	return f
}

// Replace kills a process and starts another in its place.
func (f *Fleet) Replace(i int) {
	f.Processes[i].Kill()
	f.Processes[i] = f.start()
}

// ReplaceAny replaces a random process. It returns its neighbor, which the test may pause.
func (f *Fleet) ReplaceAny() (neighbor *Process) {
	i := f.run.Random.IntN(len(f.Processes))
	f.Replace(i)
	return f.Processes[(i+1)%len(f.Processes)]
}
