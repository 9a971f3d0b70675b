//go:build race

package proctest_test

import (
	"io"
	"os"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/proctest"
)

const faultVariable = "PROCTEST_FAULT"

func TestMain(m *testing.M) {
	switch os.Getenv(faultVariable) {
	case "":
		os.Exit(m.Run())
	case "Panic":
		panic("out of paper")
	case "Race":
		var writers sync.WaitGroup
		labels := 0
		for range 1000 {
			writers.Go(func() { labels++ })
			labels++
		}
		writers.Wait()
	}
	// The test kills the process when its output ends.
	_ = os.Stdout.Close()
	<-time.After(time.Hour)
}

func TestKillReportsFaultsOfTheProcess(t *testing.T) {
	t.Parallel()
	for fault, want := range map[string]string{"None": "", "Panic": "exit status 2", "Race": "exit status 66"} {
		t.Run(fault, func(t *testing.T) {
			t.Parallel()
			cmd := proctest.Command(faultVariable + "=" + fault)
			cmd.Stderr = nil
			output, err := cmd.StdoutPipe()
			require.NoError(t, err)
			require.NoError(t, cmd.Start())
			_, err = io.ReadAll(output)
			require.NoError(t, err)

			err = proctest.Kill(cmd)

			if want == "" {
				require.NoError(t, err)
			} else {
				require.ErrorContains(t, err, want)
			}
		})
	}
}
