// Package proctest runs the test program again as a process that a test kills.
package proctest

import (
	"fmt"
	"os"
	"os/exec"
	"syscall"
)

// HaltOnRace is the variable that ends a process at its first data race. By default, a race changes only the exit code, which a killed
// process does not have.
const HaltOnRace = "GORACE=halt_on_error=1 atexit_sleep_ms=0"

// Command returns the test program with more variables, which its TestMain reads.
func Command(variables ...string) *exec.Cmd {
	cmd := exec.Command(os.Args[0])
	cmd.Env = append(append(os.Environ(), HaltOnRace), variables...)
	cmd.Stderr = os.Stderr
	return cmd
}

// Kill sends SIGKILL and waits. It returns an error if something else has ended the process, such as a panic or a data race.
// A second call has the same result.
func Kill(cmd *exec.Cmd) error {
	// Both calls fail for a process that has ended, so only its state counts.
	_ = cmd.Process.Kill()
	_ = cmd.Wait()
	if status, ok := cmd.ProcessState.Sys().(syscall.WaitStatus); !ok || status.Signal() != syscall.SIGKILL {
		return fmt.Errorf("process %d ended before the test killed it: %s; read its output", cmd.Process.Pid, cmd.ProcessState)
	}
	return nil
}
