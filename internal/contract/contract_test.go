package contract_test

import (
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"maps"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// Released modules rely on these declarations. Add to them, but change none.
var released = map[string]string{
	"slotKey":      "struct{IdempotencySlot bool}",
	"batchSlotKey": "struct{IdempotencyBatchSlot bool}",
	"lineKey":      "struct{IdempotencyLine bool}",
	"keepKey":      "struct{IdempotencyKeep bool}",
	"lostKey":      "struct{IdempotencyLost bool}",
	"orderKey":     "struct{IdempotencyOrder bool}",
	"kafkaKey":     "struct{IdempotencyKafka bool}",
	"capacityKey":  "struct{IdempotencyCapacity bool}",
	"mistakeKey":   "struct{IdempotencyMistake bool}",
	"competesKey":  "struct{IdempotencyCompetes bool}",
	"mistakeFunc":  "func(line string) string",
	"positionKey":  `"idempotency.position"`,
	"traceKey":     "struct{IdempotencyTrace bool}",
	"traceFunc":    "func(ctx context.Context, metadata message.Metadata) message.Metadata",
	"slotFunc":     "func(isNeeded bool)",
	"keepFunc":     "func()",
	"lostFunc":     "func() bool",
	"capacityFunc": "func(owner message.Subscriber, n int)",
	"orderedLine":  "interface{Invite(msg *message.Message, token any); Token() any; Postpone(); Length() int}",
	"revocation":   "interface{Revoked() bool}",
}

// The test reads the source, so that it compiles no client of a broker.
func TestBothSidesKeepTheContract(t *testing.T) {
	t.Parallel()
	require.Equal(t, released, declarations(t, "contract.go"))

	ofModules := make(map[string]string)
	for _, module := range []string{"kafkamessage", "amqpmessage", "otel"} {
		own := declarations(t, "../../"+module+"/contract.go")
		require.Subset(t, released, own, module)
		maps.Copy(ofModules, own)
	}
	require.Equal(t, released, ofModules)
}

// declarations returns the types and constants of a file, by their unexported names.
func declarations(t *testing.T, path string) map[string]string {
	t.Helper()
	file, err := parser.ParseFile(token.NewFileSet(), path, nil, 0)
	require.NoError(t, err)
	found := make(map[string]string)
	add := func(name string, value ast.Expr) { found[strings.ToLower(name[:1])+name[1:]] = types.ExprString(value) }
	for node := range ast.Preorder(file) {
		switch node := node.(type) {
		case *ast.TypeSpec:
			require.True(t, node.Assign.IsValid(), "%s in %s must be an alias", node.Name, path)
			add(node.Name.Name, node.Type)
		case *ast.ValueSpec:
			if name := node.Names[0].Name; name != "_" {
				require.Nil(t, node.Type, "%s in %s must have no type", name, path)
				add(name, node.Values[0])
			}
		}
	}
	return found
}
