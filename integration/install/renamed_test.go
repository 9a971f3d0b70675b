package install

import (
	"os"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// The library asks Watermill for these names, so it must keep working if they change.
func TestRenamedWatermillComponents(t *testing.T) {
	t.Parallel()
	dir := copyWatermill(t, "package message", "package message")
	replace := func(file, from, to string) {
		source, err := os.ReadFile(dir + file)
		require.NoError(t, err)
		require.Contains(t, string(source), from)
		require.NoError(t, os.WriteFile(dir+file, []byte(strings.Replace(string(source), from, to, 1)), 0o600))
	}
	replace("/components/requeuer/requeuer.go", `"requeuer",`, `"renamed",`)
	const channel = "\ntype GoChannel struct"
	replace("/pubsub/gochannel/pubsub.go", channel, "\nfunc (*GoChannel) String() string { return `renamed` }\n"+channel)

	output := testWith(t, dir, "TestRequeuerPassesEachCopy|TestMessagesReturnedToAGoChannel")

	require.Equal(t, 2, strings.Count(output, "\n--- PASS"), output)
}
