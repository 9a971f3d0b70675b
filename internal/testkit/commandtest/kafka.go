package commandtest

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
)

// KafkaConsumerGroups puts Kafka's own tool into a folder. Its jars come without their start script.
func KafkaConsumerGroups(t *testing.T, dir string) Command {
	t.Helper()
	cache, err := os.UserCacheDir()
	require.NoError(t, err)
	jars, err := filepath.Glob(filepath.Join(cache, "watermill-idempotency/jars-*[0-9]/kafka-tools-[0-9]*.jar"))
	require.NoError(t, err)
	require.NotEmpty(t, jars, "run integration/services/start.sh kafka-tools")
	script := `#!/bin/sh
exec java -XX:TieredStopAtLevel=1 -Dorg.slf4j.simpleLogger.defaultLogLevel=warn -cp "` + filepath.Dir(jars[0]) + `/*" \
	org.apache.kafka.tools.consumer.group.ConsumerGroupCommand "$@"`
	tool := Command{Program: filepath.Join(dir, "kafka-consumer-groups.sh")}
	// If this process wrote the file, a child that another test forks at that moment would keep it busy.
	Command{Program: "sh"}.Succeeds(t, script, "-ec", `cat > "$0"; chmod +x "$0"`, tool.Program)
	return tool
}
