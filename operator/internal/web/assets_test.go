package web

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/operator/internal/display"
)

func TestContentPolicyAllowsAssetsWithCRLF(t *testing.T) {
	t.Parallel()

	toCRLF := strings.NewReplacer("\n", "\r\n")
	files := newAssets(toCRLF.Replace(embedded.html), toCRLF.Replace(embedded.css), toCRLF.Replace(embedded.js))

	var body strings.Builder
	require.NoError(t, parsePage(files, display.Payload).Execute(&body, view{Refreshes: true}))

	// The HTML standard has browsers normalize line endings before they parse a page.
	parsed := strings.ReplaceAll(body.String(), "\r\n", "\n")
	for _, tag := range []string{"style", "script"} {
		_, rest, _ := strings.Cut(parsed, "<"+tag+">")
		content, _, _ := strings.Cut(rest, "</"+tag+">")

		require.Contains(t, files.contentPolicy(), tag+"-src "+hashSource(content))
	}
}
